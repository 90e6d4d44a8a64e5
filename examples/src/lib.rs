//! Five short example programs for the crates that can be used on their own.
//!
//! The tests in `tests/` run them, including kills and restarts.
//!
//! | `cargo run -p gramme-examples --bin …` | Crate |
//! |---|---|
//! | `notes`: synchronizes notes between offline devices | `gramme-vclock` |
//! | `shards`: assigns partitions to machines and lists the moves | `gramme-ring` |
//! | `differ`: finds the lines in which two files differ | `gramme-merkle` |
//! | `jobs`: workers that discover each other and exchange RPCs | `gramme-gossip`, `gramme-transport` |
//! | `remember`: an in-memory map that survives `kill -9` | `gramme-log` |
#![forbid(unsafe_code)]
