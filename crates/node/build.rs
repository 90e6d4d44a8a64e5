//! Records the version that `gramme --version` prints: the package version and, in a Git checkout, the commit.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // An unpacked crate may be inside an unrelated repository, which does not track it.
    let commit = git(&["ls-files", "--error-unmatch", "build.rs"])
        .and_then(|_| git(&["rev-parse", "--short=10", "HEAD"]));
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if let Some(commit) = commit {
        version = format!("{version} ({commit})");
        // The reflog changes with every commit and checkout. A missing path would make every build run this again.
        let paths =
            ["HEAD", "logs/HEAD"].into_iter().filter_map(|name| git(&["rev-parse", "--git-path", name]));
        for path in paths.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    println!("cargo::rustc-env=BUILD_VERSION={version}");
}

/// Runs Git and returns its output, or `None` if it is not installed or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
