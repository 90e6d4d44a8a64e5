//! End-to-end tests with real node processes. `cargo xtask cluster` runs them.
//!
//! The tests check that clusters behave as documented while nodes are killed, isolated and restarted.
#![allow(clippy::print_stdout, reason = "the test runner captures standard output")]

mod address_change;
mod archive;
mod auth;
mod backup;
mod benchmarks;
mod browser;
mod causality;
mod cloned_node;
mod command_line;
mod console;
mod containers;
mod damage;
mod disaster_recovery;
mod disks;
mod erase;
mod errors;
mod faults;
mod files;
mod fixtures;
mod groups;
mod healing;
mod hostile_clients;
mod indexes;
mod interface;
mod jepsen;
mod lifecycle;
mod linearizability;
mod memory;
mod metrics;
mod names;
mod operations;
mod overwrites;
mod own_certificate;
mod packages;
mod production_guide;
mod protocol;
mod recipes;
mod redis;
mod revocation;
mod riak;
mod ring;
mod sites;
mod slow_disk;
mod small_disk;
mod split_brain;
mod strict_http;
mod syscalls;
mod tombstone_gc;
mod unsafe_recovery;
mod upgrade;
mod watches;
mod wheel;
