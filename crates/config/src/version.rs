//! The cluster version that this process supports.

use gramme_base::ClusterVersion;

/// The environment variable that makes a build with debug assertions act as the next release, if it is `1`.
#[doc(hidden)]
pub const TEST_NEXT_VERSION_ENV: &str = "GRAMME_TEST_NEXT_VERSION";

/// Returns the highest cluster version that this process supports.
///
/// This is [`ClusterVersion::LATEST`], except in upgrade tests.
pub fn supported_version() -> ClusterVersion {
    let is_test_next =
        cfg!(debug_assertions) && std::env::var_os(TEST_NEXT_VERSION_ENV).is_some_and(|value| value == "1");
    if is_test_next { ClusterVersion::TEST_NEXT } else { ClusterVersion::LATEST }
}
