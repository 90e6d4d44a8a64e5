//! Checks that the golden files, interface snapshots and fixtures of every release are unchanged.
//!
//! Tests compare the code with these files, so an incompatible change would pass if it also updated the files. This
//! check compares the files with the released commits.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::run::root;

/// A commit whose formats and interfaces every later commit must keep.
#[derive(Clone, Copy, Debug)]
pub struct Release<'a> {
    /// The highest cluster version that the commit supports.
    pub cluster_version: u8,
    pub commit: &'a str,
}

/// All releases, oldest first.
pub const RELEASES: &[Release<'_>] =
    &[Release { cluster_version: 1, commit: "79679427118a780ca6be954a97087cb26eb22d33" }];

/// The directory with one archive per released cluster version.
pub const FIXTURES: &str = "crates/node/compatibility/fixtures";
/// The directory with the snapshots of interfaces, which have one item per line.
pub const INTERFACES: &str = "crates/node/compatibility/interfaces";

pub fn run() -> anyhow::Result<()> {
    RELEASES.iter().try_for_each(|release| check(&root(), release.commit))
}

fn check(repository: &Path, commit: &str) -> anyhow::Result<()> {
    let paths = git(repository, &["ls-tree", "-r", "-z", "--name-only", commit]).with_context(|| {
        format!(
            "cannot read the released commit {commit}; use a complete clone, or run `git fetch --unshallow`"
        )
    })?;
    let paths = String::from_utf8(paths)?;
    let is_frozen = |path: &&str| {
        path.starts_with(FIXTURES) || path.starts_with(INTERFACES) || path.contains("/tests/golden/")
    };
    let mut errors = Vec::new();
    for path in paths.split('\0').filter(is_frozen) {
        let released = git(repository, &["cat-file", "blob", &format!("{commit}:./{path}")])?;
        let change = match fs::read(repository.join(path)) {
            Ok(current) => find_change(path, &released, &current),
            Err(error) => Some(format!("cannot be read: {error}")),
        };
        errors.extend(change.map(|change| format!("{path}: {change}")));
    }
    ensure!(
        errors.is_empty(),
        "these files were released in {commit:.8}; restore them, and only add lines or files (see docs/compatibility.md):\n  {}",
        errors.join("\n  ")
    );
    Ok(())
}

/// Describes the first forbidden difference between two versions of a file, if there is one.
///
/// A list of examples or items can gain lines anywhere. In an interface snapshot, the comment after an item can change too.
fn find_change(path: &str, released: &[u8], current: &[u8]) -> Option<String> {
    let is_list = path.ends_with(".txt") || path.ends_with(".hex");
    let (Ok(released), Ok(current), true) = (str::from_utf8(released), str::from_utf8(current), is_list)
    else {
        return (released != current).then(|| "was changed".to_owned());
    };
    let has_comments = path.starts_with(INTERFACES);
    let mut remaining = current.lines().map(|line| item(line, has_comments));
    let mut items = released.lines().map(|line| item(line, has_comments));
    let missing = items.find(|wanted| !remaining.any(|line| line == *wanted))?;
    Some(format!("this line was changed, moved or removed: {missing:.100}"))
}

fn item(line: &str, has_comments: bool) -> &str {
    line.split_once(" # ").filter(|_| has_comments).map_or(line, |(item, _)| item)
}

fn git(repository: &Path, args: &[&str]) -> anyhow::Result<Vec<u8>> {
    let mut command = Command::new("git");
    // Git sets these variables for its hooks. They would select another repository.
    command.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE");
    let output = command.args(args).current_dir(repository).output().context("cannot start git")?;
    ensure!(
        output.status.success(),
        "git {} failed: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = "crates/wire/tests/golden/messages-1.txt";
    const SNAPSHOT: &str = "crates/node/compatibility/interfaces/settings.txt";
    const FIXTURE: &str = "crates/node/compatibility/fixtures/0.1.0.tar.gz";
    const MANIFEST: &str = "crates/backup/tests/golden/backup-2/manifests/1.json";
    const RELEASED: &str = "a # 1\nb\n";

    #[test]
    fn released_files_can_only_grow() {
        let directory = tempfile::tempdir().expect("a directory");
        let repository = directory.path();
        let write = |path: &str, text: &str| {
            let path = repository.join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, text).expect("a file");
        };
        let run = |command: &str| {
            let options = "-c user.name=test -c user.email=test@localhost -c commit.gpgSign=false";
            let args: Vec<_> = options.split(' ').chain(command.split(' ')).collect();
            git(repository, &args).expect("git succeeds");
        };
        let allows = |path: &str, text: &str| {
            write(path, text);
            let result = check(repository, "released");
            write(path, RELEASED);
            result.is_ok()
        };
        for path in [GOLDEN, SNAPSHOT, FIXTURE, MANIFEST, "README.md"] {
            write(path, RELEASED);
        }
        assert!(!allows(GOLDEN, RELEASED), "there is no repository");
        for command in ["init", "add .", "commit --no-verify -m release"] {
            run(command);
        }
        let error = check(repository, "released").expect_err("the commit is missing").to_string();
        assert!(error.contains("git fetch --unshallow"), "{error}");

        run("branch released");
        assert!(
            allows("README.md", "") && allows("crates/node/compatibility/fixtures/version-2.tar.gz", "new")
        );
        for path in [GOLDEN, SNAPSHOT] {
            assert!(allows(path, "new\na # 1\nnew\nb\nnew\n"), "{path}");
            for text in ["a # 1\n", "a # 1\nbb\n", "b\na # 1\n"] {
                assert!(!allows(path, text), "{path}: {text}");
            }
        }
        assert!(allows(SNAPSHOT, "a # 2\nb # 3\n") && !allows(GOLDEN, "a # 2\nb\n"));
        assert!([FIXTURE, MANIFEST].iter().all(|path| !allows(path, "a # 1\nb\nnew\n")));

        run(&format!("rm {GOLDEN}"));
        run("commit --no-verify -m remove");
        let error = check(repository, "released").expect_err("a file is missing").to_string();
        assert!(error.contains(GOLDEN) && error.contains("restore them"), "{error}");
    }
}
