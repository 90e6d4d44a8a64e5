//! The programs under test.

use std::path::{Path, PathBuf};

/// The programs under test.
pub(crate) struct Programs {
    pub(crate) gramme: PathBuf,
    pub(crate) files: PathBuf,
    pub(crate) cart: PathBuf,
    pub(crate) sim: PathBuf,
    /// Whether tests were selected with `--only`, and may take longer.
    pub(crate) is_filtered: bool,
}

/// A path as text, for arguments.
pub(crate) fn text(path: &Path) -> String {
    path.display().to_string()
}
