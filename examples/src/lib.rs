//! Six programs of about 40 lines, one for each crate that is useful alone. `tests/` runs them, with kills and restarts.
//!
//! | `cargo run -p gramme-examples --bin …` | crate |
//! |---|---|
//! | `shopping`: a shopping list on devices that are often offline | `gramme-vclock` |
//! | `planner`: which machine holds which shard, and what moves | `gramme-ring` |
//! | `differ`: in which lines two files differ | `gramme-merkle` |
//! | `members`: who is there, and who is alive | `gramme-gossip` |
//! | `remember`: a database in memory that survives `kill -9` | `gramme-log` |
//! | `shout`: questions and answers, and no strangers | `gramme-transport` |
#![forbid(unsafe_code)]
