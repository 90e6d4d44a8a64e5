#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod antientropy;
mod handoff;
mod scrub;

pub use antientropy::{Exchanges, digest_of_all};
pub use handoff::HandingOn;
pub use scrub::Scrub;
