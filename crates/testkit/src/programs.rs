//! The binaries that the cluster tests run.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Returns the path of the `gramme` binary under test.
pub fn gramme() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| locate("CLUSTER_TEST_BINARY", "gramme"));
    &PATH
}

/// Returns the path of one of the native client's example programs.
pub fn example(name: &str) -> PathBuf {
    locate("CLUSTER_TEST_EXAMPLES", "examples").join(name)
}

/// Returns the path of the simulator, which is in the same build as the examples.
pub fn simulator() -> PathBuf {
    example("").with_file_name("gramme-sim")
}

/// Returns the path of the program behind `cargo xtask bench`.
pub fn benchmarks() -> PathBuf {
    locate("CLUSTER_TEST_BENCHMARKS", "gramme-benchmarks")
}

/// Returns the path in `variable`, or else that of `name` in the output directory of the test's Cargo profile.
fn locate(variable: &str, name: &str) -> PathBuf {
    // Cargo writes a test to `PROFILE/build/PACKAGE/HASH/out`.
    let built = || Some(std::env::current_exe().ok()?.ancestors().nth(5)?.join(name));
    std::env::var_os(variable).map(PathBuf::from).or_else(built).expect("the test executable has a path")
}

/// Converts a path to a string for use as a command-line argument.
pub fn text(path: &Path) -> String {
    path.display().to_string()
}
