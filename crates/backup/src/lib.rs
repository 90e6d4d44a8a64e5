#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod claim;
mod encryption;
mod location;
mod manifest;
mod pack;
mod reader;
mod retention;
mod s3;
mod writer;

pub use claim::{ReadClaim, RestoreScope, UnfinishedRestore};
pub use encryption::{Identities, IndexKey, Recipient};
pub use location::Location;
pub use manifest::{Cluster, Gaps, Manifest, Name, Settings};
pub use pack::Pack;
pub use reader::Reader;
pub use retention::remove_expired;
pub use writer::{Base, Lane, LaneOutput, Writer};
