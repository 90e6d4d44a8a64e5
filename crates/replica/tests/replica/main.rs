//! Integration tests that drive a single replica one input at a time and control when its commits complete.

mod contexts;
mod eligibility;
mod exchanges;
mod expiry;
mod export;
mod gc_backlog;
mod handoff;
mod harness;
mod health;
mod hints;
mod layouts;
mod limits;
mod listing;
mod peers;
mod plans;
mod properties;
mod puts;
mod recovery;
mod retirement;
mod scrub;
mod splitting;
mod stale_timelines;
mod throttle;
mod tombstone_gc;
mod unsafe_recovery;
mod values;
