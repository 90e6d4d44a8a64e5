//! What a [`Log`](crate::Log) is made of, for a store with a thread that commits, as Gramme's: segments of checksummed frames.
//!
//! ```text
//! segment  "GRMLOG02" | u64 number | store id (16) | u64 first sequence | u32 CRC-32 | frame* | zeros
//! ```
//!
//! The open segment ends with zeros, which new frames overwrite. If a frame made the file longer, a sync would have to write
//! the file's new length as well (and wait for a journal, if there is one). Overwriting zeros needs only one write. A
//! completed segment has no zeros after its last frame.

pub use crate::error::is_corruption;
pub use crate::files::*;
#[doc(hidden)]
pub use crate::frame::fuzz;
pub use crate::frame::{Frame, encode_frame};
pub use crate::recover::{RecoveredLog, recover, resume_after_corruption};
pub use crate::writer::LogWriter;
