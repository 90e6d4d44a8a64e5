//! Runs the programs as their users would.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use gramme_gossip::NodeId;
use tempfile::TempDir;

fn directory() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

/// What a program prints.
fn run(program: &str, directory: &TempDir, arguments: &[&str]) -> String {
    let output =
        Command::new(program).args(arguments).current_dir(directory.path()).output().expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// A program that goes on, and its lines. It is killed at the end.
struct Running {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Running {
    fn start(program: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new(program);
        let mut child =
            command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        Self { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("another line").expect("text")
    }

    /// Reads until a line with this in it.
    fn wait_for(&mut self, text: &str) {
        while !self.line().contains(text) {}
    }

    fn say(&mut self, text: &str) -> String {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{text}").expect("it reads");
        self.line()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("a child");
    }
}

#[test]
fn a_shopping_list_keeps_what_nobody_has_removed() {
    let home = directory();
    let shopping = |arguments: &[&str]| run(env!("CARGO_BIN_EXE_shopping"), &home, arguments);
    shopping(&["phone", "add", "bread"]);
    shopping(&["laptop", "merge", "phone"]);
    shopping(&["laptop", "remove", "bread"]);
    shopping(&["laptop", "add", "milk"]);
    assert_eq!(shopping(&["phone", "merge", "laptop"]), "milk\n");
    // One device adds it again while another removes it once more.
    shopping(&["phone", "add", "bread"]);
    shopping(&["laptop", "merge", "phone"]);
    shopping(&["phone", "add", "bread"]);
    shopping(&["laptop", "remove", "bread"]);
    assert_eq!(shopping(&["laptop", "merge", "phone"]), "bread\nmilk\n");
    for _ in 0..100 {
        shopping(&["phone", "add", "bread"]);
    }
    assert!(fs::metadata(home.path().join("phone")).expect("a file").len() < 1_000, "it stays short");
    let list: serde_json::Value =
        serde_json::from_slice(&fs::read(home.path().join("phone")).expect("a file")).expect("JSON");
    assert!(list["writer"]["actor"].is_string(), "JavaScript would round a number");
}

#[test]
fn a_planner_tells_what_moves_to_a_new_machine() {
    let home = directory();
    let planner = |machines: &str| {
        fs::write(home.path().join("machines"), machines).expect("writable");
        run(env!("CARGO_BIN_EXE_planner"), &home, &["plan", "machines"])
    };
    let four = "db1 a\ndb2 b\ndb3 c\ndb4 a\n";
    assert_eq!(planner(four), "");
    let moves = planner(&format!("{four}db5 b 200\n"));
    // Zone b keeps one copy of each of the 256 partitions, and two thirds of them go to the larger machine there.
    assert_eq!(moves.lines().count(), 171);
    assert!(moves.lines().all(|line| line.ends_with(" to db5")), "{moves}");
}

#[test]
fn members_find_each_other_and_notice_a_kill() {
    let members = env!("CARGO_BIN_EXE_members");
    let mut one = Running::start(members, &["one", "127.0.0.1:0"]);
    let address = one.line().replace("one is at ", "");
    let mut two = Running::start(members, &["two", "127.0.0.1:0", &address]);
    let mut three =
        Running::start(members, &["three", "127.0.0.1:0", &address.replace("127.0.0.1", "localhost")]);
    two.wait_for("three knows 3");
    three.wait_for("one knows 3");
    drop(two);
    let down = format!("{} is Down", NodeId::named("two"));
    one.wait_for(&down);
    three.wait_for(&down);
}

#[test]
fn what_is_remembered_survives_a_kill() {
    let home = directory();
    let path = home.path().join("values").display().to_string();
    for round in 0..5 {
        let mut remember = Running::start(env!("CARGO_BIN_EXE_remember"), &[&path]);
        for at in 0..50 * round {
            assert_eq!(remember.say(&format!("key-{at}")), format!("key-{at}=value-{at}"));
        }
        for at in 50 * round..50 * (round + 1) {
            remember.say(&format!("key-{at}=value-{at}"));
        }
    }
}

#[test]
fn a_question_is_answered_and_a_stranger_is_not() {
    let (home, elsewhere) = (directory(), directory());
    let text = |path: &Path| path.display().to_string();
    let shout = env!("CARGO_BIN_EXE_shout");
    let mut server = Running::start(shout, &["serve", &text(home.path())]);
    let address = server.line();
    assert_eq!(
        run(shout, &home, &["ask", ".", &address.replace("127.0.0.1", "localhost"), "hello"]),
        "HELLO\n"
    );
    let mut other = Running::start(shout, &["serve", &text(elsewhere.path())]);
    other.line();
    let stranger = Command::new(shout).args(["ask", &text(elsewhere.path()), &address, "hello"]).output();
    assert!(!stranger.expect("it starts").status.success());
}

#[test]
fn files_differ_in_the_lines_that_are_printed() {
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
