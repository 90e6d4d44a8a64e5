//! `cargo xtask cluster --differential`: sends the same commands and scripts to Gramme and to Redis or Valkey,
//! and compares the replies.
//!
//! Successive steps go to different nodes. A step is a random command, the same inside a script, a transaction,
//! or a script of the corpus. The key's whole state is compared after each step. After a mismatch, the test
//! continues with a new key, so that one run reports every kind of mismatch.
//!
//! The test needs a Redis server, so it is not required for every change.

mod compare;
mod inputs;
mod layered;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::redis::{Frame, RawClient};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use xtask::cluster::parameter;
use xtask::run::{ChildGuard, output};

use self::compare::Comparison;
use self::inputs::{Grammar, LAYERED, Script, Template, choose, words};

const NODES: usize = 3;
const STEPS_PER_KEY: usize = 20;
/// The words that older servers do not know, each with a command that fails on such a server. `inexact` marks scores
/// that servers before Redis 7.2 print with more digits.
const OPTIONAL_WORDS: [(&str, &str); 4] = [
    ("WITHSCORE", "ZRANK probe a WITHSCORE"),
    ("inexact", "ZRANK probe a WITHSCORE"),
    ("IFEQ", "SET probe a IFEQ b"),
    ("DELIFEQ", "DELIFEQ probe a"),
];

#[test]
#[ignore = "run by `cargo xtask cluster --differential`"]
fn replies_match_the_reference() -> anyhow::Result<()> {
    supervise!(std::time::Duration::MAX);
    let seed = parameter("SEED").unwrap_or_else(|_| rand::random());
    run(&parameter::<String>("REFERENCE")?, seed, parameter("KEYS")?)
}

/// Connects to a server, and selects the given version of the protocol.
fn open(server: &Endpoint, version: u8) -> anyhow::Result<RawClient> {
    let mut client = RawClient::connect(server)?;
    client.expect(&format!("HELLO {version}"), if version == 2 { "*" } else { "%" })?;
    Ok(client)
}

/// Runs the corpus, and random commands on `keys` keys, in both versions of the protocol.
fn run(reference: &str, seed: u64, keys: usize) -> anyhow::Result<()> {
    let release =
        output(reference, &["--version"]).context("--reference must be Valkey, or Redis 7 or later")?;
    println!("seed {seed}, reference {}", release.trim());
    let port = free_port()?.to_string();
    let directory = tempfile::tempdir()?;
    let mut server = Command::new(reference);
    server.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]).current_dir(directory.path());
    let _server = ChildGuard(server.stdout(Stdio::null()).spawn()?);
    let address = Endpoint::from(&format!("127.0.0.1:{port}"));
    wait_for("the reference server accepts connections", || open(&address, 2).is_ok())?;
    let mut missing = Vec::new();
    for (word, probe) in OPTIONAL_WORDS {
        if open(&address, 2)?.call(&words(probe)?)?.is_error() {
            println!("skipping {word}, which the reference does not support");
            missing.push(word);
        }
    }
    let grammar = Grammar::load(&missing)?;
    let scripts = inputs::scripts(&missing)?;
    // The reference has no password, which affects the replies after `RESET`.
    let dev = TestCluster::builder(NODES).plaintext().start()?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut mismatches = BTreeMap::new();
    for version in [2, 3] {
        super::pubsub::compare(dev.redis(0), &address, version)?;
        let mut clients = Vec::new();
        for at in 0..NODES {
            clients.push([open(dev.redis(at), version)?, open(&address, version)?]);
        }
        let mut tester = Tester {
            grammar: &grammar,
            rng: &mut rng,
            clients,
            turn: 0,
            key: String::new(),
            history: Vec::new(),
            subject: String::new(),
            has_diverged: false,
            mismatches: &mut mismatches,
        };
        for (number, script) in scripts.iter().enumerate() {
            tester
                .run_steps(format!("resp{version}-script{number}"), NODES, |tester| tester.script(script))?;
        }
        for (number, data_type) in grammar.data_types().into_iter().cycle().take(keys).enumerate() {
            let key = format!("resp{version}-key{number}");
            tester.run_steps(key.clone(), STEPS_PER_KEY, |tester| tester.random_step(data_type))?;
            tester.combine_keys(format!("{key}-result"), data_type)?;
        }
        tester.run_layered(&dev, version)?;
    }
    for (subject, Mismatch { count, history }) in &mismatches {
        println!("\n{subject}: differs on {count} keys, for example:\n  {}", history.join("\n  "));
    }
    ensure!(
        mismatches.is_empty(),
        "{} kinds of mismatch; repeat the run with --seed {seed}",
        mismatches.len()
    );
    let steps = 2 * keys * (STEPS_PER_KEY + 3 * (STEPS_PER_KEY / 4));
    println!("{} scripts and {steps} random steps had the same replies", scripts.len());
    Ok(())
}

/// The mismatches of one script or command template.
struct Mismatch {
    count: usize,
    /// The shortest history that ends in such a mismatch.
    history: Vec<String>,
}

struct Tester<'a> {
    grammar: &'a Grammar,
    rng: &'a mut StdRng,
    /// For each node, a connection to it and a connection to the reference.
    clients: Vec<[RawClient; 2]>,
    /// The index of the client that runs the current step.
    turn: usize,
    key: String,
    /// The commands that were sent for `key`, with their replies.
    history: Vec<String>,
    /// The script or template under which a mismatch in the current step is reported.
    subject: String,
    /// Whether `key` has had a mismatch. Further ones could be its consequences, and are not reported.
    has_diverged: bool,
    mismatches: &'a mut BTreeMap<String, Mismatch>,
}

impl<'a> Tester<'a> {
    /// Runs `count` steps on a new key, or fewer if there is a mismatch.
    fn run_steps(
        &mut self,
        key: String,
        count: usize,
        step: impl Fn(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.key = key;
        self.history = Vec::new();
        self.has_diverged = false;
        for _ in 0..count {
            self.turn = (self.turn + 1) % NODES;
            let result = step(self).and_then(|()| self.compare_state());
            result.with_context(|| {
                format!("{} failed after:\n  {}", self.subject, self.history.join("\n  "))
            })?;
            if self.has_diverged {
                break;
            }
        }
        Ok(())
    }

    /// Fills two sources, and runs commands that combine them, half of them in a block that also reads the destination.
    fn combine_keys(&mut self, key: String, data_type: &str) -> anyhow::Result<()> {
        for source in ["a", "b"] {
            self.run_steps(format!("{key}-{source}"), STEPS_PER_KEY / 4, |tester| {
                tester.random_step(data_type)
            })?;
            if self.has_diverged {
                return Ok(());
            }
        }
        self.run_steps(key, STEPS_PER_KEY / 4, |tester| {
            let grammar = tester.grammar;
            let Template { text, comparison } = choose(grammar.section("several"), tester.rng);
            tester.subject = (*text).to_owned();
            let command = tester.expand(text)?;
            if tester.rng.random_bool(0.5) {
                return tester.send(&command, comparison).map(drop);
            }
            for queued in ["MULTI".to_owned(), command, format!("TYPE {}", tester.key)] {
                tester.send(&queued, &Comparison::Exact)?;
            }
            tester.send("EXEC", &Comparison::Each(vec![comparison.clone(), Comparison::Exact])).map(drop)
        })
    }

    fn script(&mut self, script: &Script) -> anyhow::Result<()> {
        self.subject = format!("script '{}'", script.name);
        self.eval(script.source, script.arguments, &script.comparison).map(drop)
    }

    fn random_step(&mut self, data_type: &str) -> anyhow::Result<()> {
        let function = match self.rng.random_range(0..10_u8) {
            0..2 => return self.transaction(data_type),
            2..4 => Some("call"),
            4 => Some("pcall"),
            _ => None,
        };
        let Template { text, comparison } = self.template(data_type);
        let command = self.expand(text)?;
        let replies = if let Some(function) = function {
            self.subject = format!("{text} in a script");
            self.eval(&format!("return redis.{function}(unpack(ARGV))"), &command, comparison)?
        } else {
            self.subject = (*text).to_owned();
            self.send(&command, comparison)?
        };
        if *comparison == Comparison::Popped { self.align_popped(&replies) } else { Ok(()) }
    }

    /// Runs a transaction, which may watch the key while another client uses it.
    fn transaction(&mut self, data_type: &str) -> anyhow::Result<()> {
        self.subject = "MULTI".to_owned();
        if self.rng.random_bool(0.6) {
            self.subject = "WATCH".to_owned();
            self.send(&format!("WATCH {}", self.key), &Comparison::Exact)?;
            if self.rng.random_bool(0.6) {
                let grammar = self.grammar;
                let section =
                    if data_type.starts_with(LAYERED) { "layered-interference" } else { "interference" };
                let Template { text, comparison } = choose(grammar.section(section), self.rng);
                self.subject = format!("WATCH and {text}");
                let command = self.expand(text)?;
                let watcher = self.turn;
                // A client's own writes also abort its transaction.
                self.turn = self.rng.random_range(0..NODES);
                self.send(&command, comparison)?;
                self.turn = watcher;
            }
            if self.rng.random_bool(0.1) {
                self.send("UNWATCH", &Comparison::Exact)?;
            }
        }
        self.send("MULTI", &Comparison::Exact)?;
        let mut comparisons = Vec::new();
        for _ in 0..self.rng.random_range(0..5_u8) {
            let Template { text, comparison } = self.template(data_type);
            // The following commands would see different members on each server.
            if *comparison != Comparison::Popped {
                let command = self.expand(text)?;
                self.send(&command, &Comparison::Exact)?;
                comparisons.push(comparison.clone());
            }
        }
        let last = if self.rng.random_bool(0.9) { "EXEC" } else { "DISCARD" };
        self.send(last, &Comparison::Each(comparisons)).map(drop)
    }

    /// Makes the reference's set lack the members that Gramme popped, instead of those that it popped itself.
    fn align_popped(&mut self, [ours, theirs]: &[Frame; 2]) -> anyhow::Result<()> {
        let reference = &mut self.clients[self.turn][1];
        if ours.strings().is_empty()
            || reference.call(&words(&format!("EXISTS {}", self.key))?)?.integer() == Some(0)
        {
            return Ok(());
        }
        for (name, reply) in [("SADD", theirs), ("SREM", ours)] {
            reference.call(&[words(&format!("{name} {}", self.key))?, reply.strings()].concat())?;
        }
        Ok(())
    }

    fn compare_state(&mut self) -> anyhow::Result<()> {
        let grammar = self.grammar;
        let length = self.history.len();
        for Template { text, comparison } in grammar.section("state") {
            let command = self.expand(text)?;
            self.send(&command, comparison)?;
            self.history.truncate(length);
        }
        Ok(())
    }

    /// Chooses a command that usually suits `data_type`.
    fn template(&mut self, data_type: &str) -> &'a Template {
        let grammar = self.grammar;
        let data_types = grammar.data_types();
        let section = match self.rng.random_range(0..10_u8) {
            _ if data_type.starts_with(LAYERED) => data_type,
            0 => *choose(&data_types, self.rng),
            1..4 => "any",
            _ => data_type,
        };
        choose(grammar.section(section), self.rng)
    }

    fn expand(&mut self, text: &str) -> anyhow::Result<String> {
        self.grammar.expand(text, &self.key, self.rng)
    }

    fn eval(&mut self, source: &str, arguments: &str, comparison: &Comparison) -> anyhow::Result<[Frame; 2]> {
        let rest = format!("1 {} {arguments}", self.key);
        let request = [vec![b"EVAL".to_vec(), source.as_bytes().to_vec()], words(&rest)?].concat();
        self.exchange(&format!("EVAL {source:?} {rest}"), &request, comparison)
    }

    fn send(&mut self, command: &str, comparison: &Comparison) -> anyhow::Result<[Frame; 2]> {
        self.exchange(command, &words(command)?, comparison)
    }

    /// Sends a request to both servers, and records a mismatch. Returns Gramme's reply and the reference's.
    fn exchange(
        &mut self,
        description: &str,
        request: &[Vec<u8>],
        comparison: &Comparison,
    ) -> anyhow::Result<[Frame; 2]> {
        let [gramme, reference] = &mut self.clients[self.turn];
        let ours = gramme.call(request).with_context(|| description.to_owned())?;
        let theirs = reference.call(request)?;
        self.history.push(format!("n{}: {description} => {ours}", self.turn + 1));
        if !self.has_diverged && !comparison.accepts(&ours, &theirs) {
            self.has_diverged = true;
            let mut history = self.history.clone();
            history.push(format!("but the reference replied {theirs}"));
            let first = Mismatch { count: 0, history: Vec::new() };
            let mismatch = self.mismatches.entry(self.subject.clone()).or_insert(first);
            if mismatch.count == 0 || history.len() < mismatch.history.len() {
                mismatch.history = history;
            }
            mismatch.count += 1;
        }
        Ok([ours, theirs])
    }
}
