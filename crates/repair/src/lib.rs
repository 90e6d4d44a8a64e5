#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod antientropy;
mod handoff;
mod scrub;
mod sender;

pub use antientropy::{AntiEntropy, combined_digest};
pub use handoff::{HandoffPass, HintedHandoff};
pub use scrub::Scrub;
pub use sender::Senders;
