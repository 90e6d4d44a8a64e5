#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod server;

#[doc(hidden)]
pub use server::{Control, Server, StartOptions, is_reopen_request};
