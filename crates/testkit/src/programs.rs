//! The binaries that the cluster tests run.

use std::path::{Path, PathBuf};

/// The paths of the binaries under test.
pub(crate) struct Programs {
    pub(crate) gramme: PathBuf,
    pub(crate) files: PathBuf,
    pub(crate) cart: PathBuf,
    pub(crate) sim: PathBuf,
    /// The client that uses the test-only next version, if `gramme` is known to be a build that can support it.
    pub(crate) test_next: Option<PathBuf>,
    /// Whether tests were selected with `--only`, which allows them to run longer variants.
    pub(crate) is_filtered: bool,
}

/// Converts a path to a string for use as a command-line argument.
pub(crate) fn text(path: &Path) -> String {
    path.display().to_string()
}
