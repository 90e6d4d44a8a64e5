//! Five short programs on the crates that are useful alone. `tests/` runs them, with kills and restarts.
//!
//! | `cargo run -p gramme-examples --bin …` | crate |
//! |---|---|
//! | `notes`: notes on devices that are often offline | `gramme-vclock` |
//! | `shards`: which machine holds how much, and what moves | `gramme-ring` |
//! | `differ`: in which lines two files differ | `gramme-merkle` |
//! | `jobs`: workers that find each other, and ask each other | `gramme-gossip`, `gramme-transport` |
//! | `remember`: a map in memory that survives `kill -9` | `gramme-log` |
#![forbid(unsafe_code)]
