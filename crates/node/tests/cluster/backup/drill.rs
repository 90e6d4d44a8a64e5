//! Follows the documentation through the recovery from an accidental `FLUSHDB`, while clients keep writing.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise};
use xtask::run::root;

use crate::operations::DocTestRunner;

const KEYS: usize = 1_500;
const MISTAKE: &str = "$ redis-cli -p 6379 flushdb\nOK\n";
/// Writes one key of each data type, and a strict one.
const WRITE_TYPES: &str =
    "HSET hash a 1 b 2\nSADD set a b\nZADD board 1.5 a\nINCRBY views 7\nSET lock:a me EX 86400";
const READ_TYPES: &str =
    "HGETALL hash\nSMEMBERS set\nZRANGE board 0 -1 WITHSCORES\nGET views\nGET lock:a\nPEXPIRETIME lock:a";

#[test]
fn flushed_database_is_restored_from_directory() -> anyhow::Result<()> {
    supervise!();
    run("backups/shop", Vec::new())
}

/// Runs the drill with `location` in place of the documented one, and with additional `environment` variables.
pub(super) fn run(location: &str, environment: Vec<(String, String)>) -> anyhow::Result<()> {
    super::require_programs()?;
    let page = std::fs::read_to_string(root().join("docs/backup-and-restore.md"))?;
    let page = page.replace("s3://backups/shop", location);
    let section = |title: &str| {
        page.split("\n#").find(|section| section.trim_start_matches(['#', ' ']).starts_with(title))
    };
    let encrypt = section("Encrypt backups").context("the page does not explain encryption")?;
    let undo = section("Undo a mistake").and_then(|section| section.split_once(MISTAKE));
    let (before_mistake, after_mistake) = undo.context("the page has no mistake")?;

    let cluster = TestCluster::start(3)?;
    let mut shell = shell(&cluster, environment);
    set_strict_keys(&cluster.http(0), "lock:*")?;
    let mut redis = RawClient::connect(cluster.redis(0))?;
    for database in [1, 0] {
        redis.query(&format!(
            "SELECT {database}\n{}\n{WRITE_TYPES}",
            each_key(|key| format!("SET key:{key} old"))
        ))?;
    }
    let types = redis.query(READ_TYPES)?;
    shell.run_excerpt(encrypt)?;

    // In database 1, sessions end and values change all the time. A restore that touched it would undo that.
    let change_other =
        |key| format!("SELECT 1\n{} key:{key}{}", ["SET", "DEL"][key % 2], [" new", ""][key % 2]);
    let (changed, rewritten) = under_load(&cluster, 1, change_other, || {
        shell.run_excerpt(before_mistake)?;
        redis.expect("FLUSHDB\nDBSIZE", "+OK|:0|")?;
        // The application refills database 0, during the next backup and during the restore.
        let rewrite = |key| format!("SET key:{key} new");
        Ok(under_load(&cluster, 2, rewrite, || shell.run_excerpt(&format!("```console\n{after_mistake}")))?.0)
    })?;

    ensure!(redis.query(READ_TYPES)? == types, "a key of the flushed database differs");
    redis.expect("DBSIZE", &format!(":{}|", KEYS + WRITE_TYPES.lines().count()))?;
    let get_all = each_key(|key| format!("GET key:{key}"));
    let expected: String = (0..KEYS).map(|key| if key < rewritten { "$3|new|" } else { "$3|old|" }).collect();
    redis.expect(&get_all, &expected)?;
    let other = |key| if key < changed { ["$3|new|", "$-1|"][key % 2] } else { "$3|old|" };
    redis.expect(
        &format!("SELECT 1\n{get_all}"),
        &format!("+OK|{}", (0..KEYS).map(other).collect::<String>()),
    )?;

    let printed = shell.run_command(&format!("gramme restore {location} --db 0"))?;
    ensure!(printed.contains("pass the private key of age1"), "{printed}");
    let printed = shell.run_command(&format!("gramme backup {location} --verify --identity backup.key"))?;
    ensure!(printed.matches("all files are intact").count() == 2, "{printed}");
    shell.run_command("age-keygen -o other.key")?;
    let printed = shell.run_command(&format!("gramme backup {location} --verify --identity other.key"))?;
    ensure!(
        printed.matches("needs another private key").count() == 2 && printed.contains("cannot decrypt"),
        "{printed}"
    );
    Ok(())
}

/// Returns a shell whose `gramme` commands connect to `cluster` as its admin.
pub(super) fn shell(cluster: &TestCluster, environment: Vec<(String, String)>) -> DocTestRunner<'_> {
    let mut shell = DocTestRunner::new(cluster.state.path());
    let command = cluster.command();
    let variables = command.get_envs().filter_map(|(name, value)| Some((name.to_str()?, value?.to_str()?)));
    shell
        .exported
        .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())).chain(environment));
    shell
}

fn each_key(command: impl Fn(usize) -> String) -> String {
    (0..KEYS).map(command).collect::<Vec<_>>().join("\n")
}

/// Runs `work` while a client of `node` sends `commands` for one key after another, and then again for the last of them.
/// Returns the number of those keys, which is at most half of all, and the result of `work`.
fn under_load<T>(
    cluster: &TestCluster,
    node: usize,
    commands: impl Fn(usize) -> String + Sync,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(usize, T)> {
    let mut client = RawClient::connect(cluster.redis(node))?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut sent = 0;
            while !is_done.load(Ordering::Relaxed) {
                let replies = client.query(&commands(sent.min(KEYS / 2 - 1)))?;
                ensure!(!replies.contains('-'), "a write failed: {replies}");
                sent += 1;
                // The pause spreads the keys over the steps of the drill. No check depends on it.
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
            Ok(sent.min(KEYS / 2))
        });
        let worked = work();
        is_done.store(true, Ordering::Relaxed);
        Ok((writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?, worked?))
    })
}
