//! Low-level segment and frame API beneath [`Log`](crate::Log), for stores that run their own commit thread.
//!
//! ```text
//! segment  "GRMLOG02" | u64 number | store id (16) | u64 first sequence | u32 CRC-32 | frame* | zeros
//! ```
//!
//! The last two bytes of the magic number are the format version. Every version must keep the header's length and the
//! position of its checksum, so that older versions can tell a newer segment from a corrupt one.
//!
//! The open segment is preallocated with zeros, which new frames overwrite. If a frame extended the file, a
//! sync would also have to write the new file length (and wait for the file system journal, if there is one).
//! Overwriting zeros needs only one write. A completed segment has no zeros after its last frame.

pub use crate::error::Fault;
pub use crate::files::*;
#[doc(hidden)]
pub use crate::frame::fuzz;
pub use crate::frame::{Frame, encode_frame};
pub use crate::recover::{RecoveredLog, inspect, recover, salvage, segment_number};
pub use crate::writer::{LogWriter, Position};
