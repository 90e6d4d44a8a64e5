//! The platforms of a release, and the names of their artifacts.

use std::env::consts::{ARCH, OS};

use super::files::VERSION;

/// A platform that the binary is built for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Target {
    #[value(name = "x86_64-unknown-linux-musl")]
    LinuxAmd64,
    #[value(name = "aarch64-unknown-linux-musl")]
    LinuxArm64,
    #[value(name = "aarch64-apple-darwin")]
    MacosArm64,
}

impl Target {
    /// Returns the Linux target with this machine's CPU architecture.
    pub fn native_linux() -> Self {
        if ARCH == "aarch64" { Self::LinuxArm64 } else { Self::LinuxAmd64 }
    }

    pub(super) fn triple(self) -> &'static str {
        match self {
            Self::LinuxAmd64 => "x86_64-unknown-linux-musl",
            Self::LinuxArm64 => "aarch64-unknown-linux-musl",
            Self::MacosArm64 => "aarch64-apple-darwin",
        }
    }

    /// Returns the CPU architecture, as named in Debian packages and container images.
    pub(super) fn architecture(self) -> &'static str {
        if self == Self::LinuxAmd64 { "amd64" } else { "arm64" }
    }

    pub(super) fn is_linux(self) -> bool {
        self != Self::MacosArm64
    }

    /// Returns `true` if this machine runs the target's binary without emulation.
    pub(super) fn is_native(self) -> bool {
        self.triple().starts_with(ARCH) && OS == if self.is_linux() { "linux" } else { "macos" }
    }

    /// Returns `true` if this machine optimizes the target's binary with a profile, for which it must run the binary.
    pub(super) fn is_profiled(self) -> bool {
        self == Self::LinuxAmd64 && self.is_native()
    }

    /// Returns the name of the archive without its extension, which is also the directory that it contains.
    pub(super) fn stem(self) -> String {
        format!("gramme-{VERSION}-{}", self.triple())
    }

    pub(super) fn archive_name(self) -> String {
        format!("{}.tar.gz", self.stem())
    }

    pub(super) fn sbom_name(self) -> String {
        format!("{}.cdx.json", self.stem())
    }

    pub(super) fn deb_name(self) -> String {
        format!("gramme_{VERSION}_{}.deb", self.architecture())
    }

    /// Returns `true` if `name` is the file name of the target's wheel.
    pub(super) fn is_wheel(self, name: &str) -> bool {
        name.ends_with(match self {
            Self::LinuxAmd64 => "_x86_64.whl",
            Self::LinuxArm64 => "_aarch64.whl",
            Self::MacosArm64 => "_arm64.whl",
        })
    }
}
