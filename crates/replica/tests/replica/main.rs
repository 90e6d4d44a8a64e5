//! One replica, its inputs handed over one by one, its commits held back until the test lets them through.

mod recovery;
mod harness;
mod limits;
mod retirement;
mod contexts;
mod export;
mod exchanges;
mod expiry;
mod unsafe_recovery;
mod handoff;
mod hints;
mod layouts;
mod listing;
mod stale_timelines;
mod throttle;
mod peers;
mod plans;
mod eligibility;
mod properties;
mod puts;
mod tombstone_gc;
mod scrub;
mod splitting;
mod values;
mod health;
