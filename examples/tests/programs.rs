//! End-to-end tests of the example programs.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

fn directory() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

/// Runs a program to completion, asserts that it succeeded, and returns its standard output.
fn run(program: &str, directory: &TempDir, arguments: &[&str]) -> String {
    let output = Command::new(program)
        .args(arguments)
        .current_dir(directory.path())
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// A running example program with line-based input and output. It is killed when dropped.
struct ChildProcess {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl ChildProcess {
    fn start(program: &str, directory: &TempDir, arguments: &[&str]) -> Self {
        let mut command = Command::new(program);
        command.current_dir(directory.path());
        let mut child = command
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program starts");
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        Self { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("another line").expect("text")
    }

    fn send_line(&mut self, text: &str) -> String {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{text}").expect("the program reads its input");
        self.line()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("a child");
    }
}

#[test]
fn notes_keeps_concurrent_edits() {
    let home = directory();
    let notes = |arguments: &[&str]| run(env!("CARGO_BIN_EXE_notes"), &home, arguments);
    notes(&["phone", "set", "buy", "bread"]);
    notes(&["laptop", "pull", "phone"]);
    notes(&["phone", "set", "buy", "milk"]);
    notes(&["laptop", "set", "buy", "eggs"]);
    let both = notes(&["laptop", "pull", "phone"]);
    assert!(both.contains("milk") && both.contains("eggs") && !both.contains("bread"), "{both}");
    notes(&["laptop", "delete", "buy"]);
    assert_eq!(notes(&["phone", "pull", "laptop"]), "");
    notes(&["laptop", "set", "buy", "tea"]);
    notes(&["phone", "delete", "buy"]);
    assert_eq!(notes(&["phone", "pull", "laptop"]), "buy: [\"tea\"]\n");
    for _ in 0..100 {
        notes(&["phone", "set", "buy", "bread"]);
    }
    let stored = fs::read(home.path().join("phone")).expect("a file");
    assert!(stored.len() < 1_000, "the file must not grow with each edit");
    let device: serde_json::Value = serde_json::from_slice(&stored).expect("JSON");
    assert!(device[0]["actor"].is_string(), "JavaScript would round a number");
}

#[test]
fn shards_moves_only_partitions_of_removed_machine() {
    let home = directory();
    let shards = |arguments: &[&str]| run(env!("CARGO_BIN_EXE_shards"), &home, arguments);
    let before = shards(&["plan", "a=8", "b=8", "c=16", "d=32"]);
    assert!(before.contains("c has 256 of") && !before.contains("moves"), "{before}");
    assert_eq!(shards(&["plan", "a=8", "b=8", "d=32"]).matches("moves").count(), 256);
}

#[test]
fn jobs_fails_over_when_worker_is_killed() {
    let home = directory();
    let jobs = env!("CARGO_BIN_EXE_jobs");
    fs::write(home.path().join("secret"), [7; 32]).expect("writable");
    let mut one = ChildProcess::start(jobs, &home, &["one", "127.0.0.1:0"]);
    let address = one.line().replace("one is at 127.0.0.1", "localhost");
    assert_eq!(one.send_line("this"), "no worker responded to this");
    let mut done = || loop {
        if let Some(worker) = one.send_line("that").strip_suffix(" says THAT") {
            break worker.to_owned();
        }
    };
    let two = ChildProcess::start(jobs, &home, &["two", "127.0.0.1:0", &address]);
    assert_eq!(done(), "two");
    let _three = ChildProcess::start(jobs, &home, &["three", "127.0.0.1:0", &address]);
    drop(two);
    assert_eq!(done(), "three");
}

#[test]
fn remember_keeps_values_after_kill() {
    let home = directory();
    for round in 0..5 {
        let mut remember = ChildProcess::start(env!("CARGO_BIN_EXE_remember"), &home, &["values"]);
        let kept = remember.line();
        assert_eq!(kept.matches(&format!("\"round {round}\"")).count(), 50.min(50 * round), "{kept}");
        for key in 0..50 {
            remember.send_line(&format!("key-{key}=round {}", round + 1));
        }
    }
}

#[test]
fn differ_prints_differing_lines() {
    let home = directory();
    let lines =
        |changed| (0..10_000).map(|at| format!("{at} {}\n", u8::from(at == changed))).collect::<String>();
    fs::write(home.path().join("one"), lines(7)).expect("writable");
    fs::write(home.path().join("other"), lines(9)).expect("writable");
    let found = run(env!("CARGO_BIN_EXE_differ"), &home, &["one", "other"]);
    let mut found: Vec<_> = found.lines().collect();
    let sums = found.pop().expect("the last line");
    found.sort_unstable();
    assert_eq!(found, ["+ 7 0", "+ 9 1", "- 7 1", "- 9 0"]);
    let sums: usize = sums.split(' ').next().and_then(|sums| sums.parse().ok()).expect("a number");
    assert!(sums < 200, "{sums}");
}
