//! Tests the output, error messages and exit codes of the `gramme` CLI.

use std::process::{Output, Stdio};

use anyhow::{Context, ensure};
use gramme_admin::health_check::CheckCode;
use gramme_testkit::processes::{freeze, send};
use gramme_testkit::programs::{gramme, text};
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use serde_json::json;

/// Runs commands with a cluster's credentials, in its scratch directory.
struct Shell<'a>(&'a TestCluster);

impl Shell<'_> {
    fn run_with(&self, args: &[&str], input: &[u8], environment: &[(&str, &str)]) -> anyhow::Result<Output> {
        use std::io::Write;
        let mut child = self
            .0
            .command()
            .args(args)
            .envs(environment.iter().copied())
            .current_dir(self.0.state.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot start gramme")?;
        child.stdin.take().context("stdin is not piped")?.write_all(input)?;
        Ok(child.wait_with_output()?)
    }

    /// Runs a command, checks its exit code, and returns its standard output and standard error.
    fn run(&self, code: i32, args: &[&str]) -> anyhow::Result<(String, String)> {
        self.run_input(code, args, b"")
    }

    fn run_input(&self, code: i32, args: &[&str], input: &[u8]) -> anyhow::Result<(String, String)> {
        let output = self.run_with(args, input, &[])?;
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(code),
            "gramme {}: {}, expected exit code {code}\n{out}{err}",
            args.join(" "),
            output.status
        );
        Ok((out, err))
    }
}

#[test]
fn commands_fail_without_a_cluster() -> anyhow::Result<()> {
    supervise!();
    let empty = TestCluster::builder(0).configure()?;
    Shell(&empty).run(3, &["get", "b/k"])?;
    Shell(&empty).run(3, &["status", "--endpoint", "127.0.0.1:1"]).map(drop)
}

#[test]
fn values_are_written_read_and_deleted() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let shell = Shell(&cluster);
    shell.run(1, &["get", "fruit/apple"])?;
    shell.run(0, &["put", "fruit/apple", "red"])?;
    ensure!(shell.run(0, &["get", "fruit/apple"])?.0 == "red", "get must print only the raw value");
    // `put` reads first, so this replaces the value.
    shell.run(0, &["put", "fruit/apple", "green"])?;
    ensure!(shell.run(0, &["get", "fruit/apple"])?.0 == "green", "put must replace the value");
    std::fs::write(cluster.state.path().join("pear"), b"\x00\xff\n")?;
    shell.run(0, &["put", "fruit/pear/with/slashes", "@pear", "--content-type", "image/x-pear"])?;
    let raw = shell.run_with(&["get", "fruit/pear/with/slashes"], b"", &[])?;
    ensure!(raw.stdout == b"\x00\xff\n", "get must print binary values unchanged");
    shell.run_input(0, &["put", "fruit/plum", "-"], b"from standard input")?;
    ensure!(
        shell.run(0, &["get", "fruit/plum"])?.0 == "from standard input",
        "put must read the value from stdin"
    );
    let (_, stderr) = shell.run(0, &["put", "fruit/plum", "x", "--verbose", "--w", "all"])?;
    ensure!(stderr.contains("receipt: acks=3; primaries=3") && stderr.contains("context: "), "{stderr}");
    shell.run(0, &["delete", "fruit/plum"])?;
    let (out, err) = shell.run(1, &["get", "fruit/plum"])?;
    ensure!(out.is_empty() && err.contains("deleted"), "{out}{err}");
    // A blind write that is concurrent with a tombstone leaves one value.
    shell.run(0, &["put", "fruit/plum", "again", "--blind"])?;
    ensure!(shell.run(0, &["get", "fruit/plum"])?.0 == "again", "expected a single value");
    shell.run(0, &["delete", "fruit/plum"])?;
    shell.run(0, &["put", "k/k", "x", "--type", "lww"])?;
    ensure!(
        shell.run(0, &["get", "k/k", "--type", "lww", "--r", "all"])?.0 == "x",
        "expected the value from the lww bucket type"
    );
    Ok(())
}

#[test]
fn keys_are_listed() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let shell = Shell(&cluster);
    for key in ["listed/one", "listed/with/slash", "listed/gone"] {
        shell.run(0, &["put", key, "x", "--w", "all"])?;
    }
    shell.run(0, &["delete", "listed/gone", "--w", "all"])?;
    shell.run(0, &["put", "listed/other", "x", "--type", "lww", "--w", "all"])?;
    let (out, _) = shell.run(0, &["keys", "listed", "--type", "default"])?;
    let mut lines: Vec<_> = out.lines().collect();
    lines.sort_unstable();
    ensure!(lines == ["one", "with/slash"], "{out}");
    ensure!(
        shell.run(0, &["keys", "listed", "--type", "lww"])?.0 == "other\n",
        "expected the key from the lww bucket type"
    );
    ensure!(shell.run(0, &["keys", "nothing-here"])?.0.is_empty(), "expected no keys");
    shell.run(2, &["keys", "listed", "--type", "none"])?;
    Ok(())
}

/// Checks that `gramme put` does not send its write to a paused node after its initial read from that node
/// timed out.
#[test]
fn frozen_node_is_tried_once() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let shell = Shell(&cluster);
    freeze(cluster.node_pid(0))?;
    let put = shell.run(0, &["put", "frozen/k", "x", "--timeout", "2s"]);
    send(cluster.node_pid(0), Signal::CONT)?;
    put?;
    cluster.wait_until_ready()
}

#[test]
fn siblings_are_shown_and_merged() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let shell = Shell(&cluster);
    shell.run(0, &["put", "s/k", "left", "--blind"])?;
    shell.run(0, &["put", "s/k", "right", "--blind"])?;
    let (out, err) = shell.run(4, &["get", "s/k"])?;
    ensure!(
        out.is_empty() && err.contains("left") && err.contains("right") && err.contains("--sibling"),
        "{out}{err}"
    );
    let each = [
        shell.run(0, &["get", "s/k", "--sibling", "1"])?.0,
        shell.run(0, &["get", "s/k", "--sibling", "2"])?.0,
    ];
    ensure!(each.contains(&"left".to_owned()) && each.contains(&"right".to_owned()), "{each:?}");
    shell.run(1, &["get", "s/k", "--sibling", "3"])?;
    let (table, _) = shell.run(0, &["get", "s/k", "--output", "table"])?;
    ensure!(table.contains("left") && table.contains("right"), "{table}");
    let (_, refused) = shell.run(4, &["put", "s/k", "third"])?;
    ensure!(refused.contains("--context") && refused.contains("left"), "{refused}");
    shell.run(4, &["delete", "s/k"])?;
    let json: serde_json::Value =
        serde_json::from_str(&shell.run(0, &["get", "s/k", "--output", "json"])?.0)?;
    ensure!(json["versions"].as_array().is_some_and(|versions| versions.len() == 2), "{json}");
    let context = json["context"].as_str().context("the output has no context")?;
    shell.run(0, &["put", "s/k", "merged", "--context", context])?;
    ensure!(shell.run(0, &["get", "s/k"])?.0 == "merged", "the siblings were not merged");
    shell.run(2, &["put", "s/other", "x", "--context", context])?;
    Ok(())
}

#[test]
fn arguments_are_validated_and_applied() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let shell = Shell(&cluster);
    for args in [
        &["get"][..],
        &["get", "no-slash"],
        &["keys"],
        &["keys", ""],
        &["get", "/k"],
        &["get", "b/"],
        &["get", "b/k", "--r", "many"],
        &["put", "b/k", "v", "--blind", "--context", "x"],
        &["nothing"],
        &["get", "b/k", "--endpoint", "127.0.0.1:65536"],
        &["get", "b/k", "--endpoint", "127.0.0.1"],
        &["dev", "--nodes", "0"],
        &["node", "--config", "/nonexistent/gramme.toml"],
    ] {
        shell.run(2, args)?;
    }
    let misspelled = shell.run_with(&["node"], b"", &[("GRAMME_HTTP_ADR", "hidden-value")])?;
    let stderr = String::from_utf8(misspelled.stderr)?;
    ensure!(
        stderr.contains("did you mean GRAMME_HTTP_ADDR?") && !stderr.contains("hidden-value"),
        "{stderr}"
    );
    // Waiting cannot fix an untrusted certificate.
    let untrusted = format!("https://{}", cluster.address(0));
    for flag in ["--wait", "--watch"] {
        let mut status = cluster.command();
        let failed =
            status.env_remove("GRAMME_CACERT").args(["status", flag, "--endpoint", &untrusted]).output()?;
        ensure!(String::from_utf8_lossy(&failed.stderr).contains("invalid peer certificate"), "{failed:?}");
    }
    shell.run(0, &["--help"])?;
    shell.run(0, &["--version"])?;
    ensure!(shell.run(0, &["completions", "bash"])?.0.contains("_gramme"), "expected a completion script");
    shell.run(0, &["put", "props/a1", "x"])?;
    shell.run(0, &["put", "props/b1", "x"])?;
    ensure!(
        shell.run(0, &["keys", "props", "--prefix", "a"])?.0.trim() == "a1",
        "expected only the key with the prefix"
    );
    ensure!(
        shell.run(0, &["buckets"])?.0.lines().any(|bucket| bucket == "props\tdefault"),
        "the bucket is not listed"
    );
    let (set, _) = shell.run(0, &["props", "props", "w=all", "ttl=1m", "sloppy=false"])?;
    let is_set = |line: &str| set.lines().any(|other| other == line);
    ensure!(is_set("w=all") && is_set("ttl=1m") && is_set("sloppy=false"), "{set}");
    ensure!(
        shell.run(0, &["props", "props", "--reset"])?.0.contains("w=quorum"),
        "--reset must restore the defaults"
    );
    shell.run(2, &["props", "props", "colour=1"])?;
    shell.run(2, &["put", "b/k", "@no-such-file"])?;
    check_bench_uses_configured_ca(&cluster)
}

fn check_bench_uses_configured_ca(cluster: &TestCluster) -> anyhow::Result<()> {
    let node =
        json!({ "id": "", "http": cluster.address(0), "quic": [], "dir": "", "pid": 0, "command": [] });
    let described = json!({ "cluster": "", "client": { "ca": "", "cert": "", "key": "" }, "nodes": [node] });
    std::fs::write(cluster.state.path().join("bench.json"), described.to_string())?;
    let bench =
        "bench --cluster bench.json --interface http --workload insert --once --keys 2 --concurrency 1";
    let (summary, _) = Shell(cluster).run(0, &bench.split(' ').collect::<Vec<_>>())?;
    ensure!(summary.contains("2 operations, 0 errors"), "{summary}");
    Ok(())
}

#[test]
fn endpoint_overrides_the_last_dev_cluster() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::dev(gramme(), 3)?;
    let shell = Shell(&dev);
    let address = dev.address(1);
    let id = dev.node_id(1)?;
    shell.run(0, &["status", "--wait"])?;
    // Each status request polls all nodes. A late response makes the status unhealthy.
    let mut by_flag = String::new();
    wait_for("the status is healthy", || {
        shell.run(0, &["status", "--endpoint", address]).map(|(out, _)| by_flag = out).is_ok()
    })?;
    let is_queried_node =
        |line: &str| line.contains("n2 ") && line.contains("(this node)") && line.contains(&id);
    ensure!(by_flag.starts_with("HEALTHY: ") && by_flag.lines().any(is_queried_node), "{by_flag}");
    let has_size_unit = |line: &str| line.contains(" bytes ") || line.contains(" KB ");
    ensure!(by_flag.lines().any(|line| is_queried_node(line) && has_size_unit(line)), "{by_flag}");
    wait_for("the log names the peer", || {
        let log = std::fs::read_to_string(dev.log(0)).unwrap_or_default();
        log.lines().any(|line| line.contains(&id) && line.ends_with(" names=n2"))
    })?;
    shell.run(0, &["status", "--ready"])?;
    let by_environment = shell.run_with(&["status", "--json"], b"", &[("GRAMME_ENDPOINT", address)])?;
    let status: serde_json::Value = serde_json::from_slice(&by_environment.stdout)?;
    ensure!(status["node"] == id, "{status}");
    overdue_backup_is_reported(&dev)?;
    backup_to_one_location_does_not_hide_another(&dev)
}

fn backup_to_one_location_does_not_hide_another(dev: &TestCluster) -> anyhow::Result<()> {
    const OFFSITE: &str = "s3://offsite/a b&c";
    let shell = Shell(dev);
    let warning = || -> anyhow::Result<Option<String>> {
        let mut checks = dev.http(0).status()?.checks.into_iter();
        Ok(checks.find(|check| check.code == CheckCode::BackupOverdue).map(|check| check.message))
    };
    let record_old = |location: &str| {
        let started_at_ms = (std::time::UNIX_EPOCH.elapsed()?.as_secs() - 3 * 86_400) * 1_000;
        let body = serde_json::json!({ "started_at_ms": started_at_ms, "location": location }).to_string();
        dev.http(0).send("PUT", "/admin/backup/last", gramme_testkit::http::JSON, body.as_bytes())
    };
    record_old("\u{1b}[2J")?.assert_status(400)?;
    record_old(OFFSITE)?.assert_status(204)?;

    let directory = tempfile::tempdir()?;
    let local = &text(directory.path());
    shell.run(0, &["backup", local, "--create"])?;
    ensure!(!shell.run(0, &["last-backup"])?.0.contains(local), "one backup is no schedule");
    shell.run(0, &["backup", &format!("{local}/.")])?;
    ensure!(shell.run(0, &["last-backup"])?.0.contains(&format!("{local}: 20")));
    ensure!(warning()?.is_some_and(|message| message.contains(OFFSITE) && !message.contains(local)));

    shell.run(0, &["last-backup", OFFSITE, "--max-age", "8d"])?;
    ensure!(warning()?.is_none());
    shell.run(0, &["last-backup", OFFSITE, "--max-age", "1d"])?;
    ensure!(warning()?.is_some());
    ensure!(!shell.run_with(&["last-backup", "s3://other", "--forget"], b"", &[])?.status.success());
    let (listed, _) = shell.run(0, &["last-backup", OFFSITE, "--forget"])?;
    ensure!(warning()?.is_none() && listed.contains(local), "{listed}");
    ensure!(!shell.run(0, &["last-backup", "--forget"])?.0.contains(local));
    Ok(())
}

/// Checks the warning about an old backup, and follows each piece of its advice.
fn overdue_backup_is_reported(dev: &TestCluster) -> anyhow::Result<()> {
    let shell = Shell(dev);
    let now_s = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    let record = |started_at_s: u64| {
        let body = format!(r#"{{"started_at_ms": {}}}"#, started_at_s * 1_000);
        dev.http(0).send("PUT", "/admin/backup/last", gramme_testkit::http::JSON, body.as_bytes())
    };
    let expect = |started_at_s: u64, is_overdue: bool| {
        wait_for("another node exports the last backup", || {
            let metric = |series: &str| dev.http(2).metric(series).ok();
            let overdue = metric(r#"gramme_health_check{code="backup-overdue",severity="warning"}"#);
            overdue == Some(f64::from(u8::from(is_overdue)))
                && metric("gramme_last_backup_timestamp_seconds") == Some(started_at_s as f64)
        })
    };
    expect(0, false)?;
    record(now_s + 86_400)?.assert_status(400)?;
    let old = now_s - 3 * 86_400;
    record(old)?.assert_status(204)?;
    record(old - 1)?.assert_status(204)?;
    expect(old, true)?;
    let status = String::from_utf8(shell.run_with(&["status"], b"", &[])?.stdout)?;
    ensure!(
        status.contains("WARNING backup-overdue") && status.contains("last complete backup: 20"),
        "{status}"
    );
    shell.run(0, &["last-backup", "--max-age", "8d"])?;
    expect(old, false)?;
    shell.run(0, &["last-backup", "--max-age", "2d"])?;
    expect(old, true)?;
    let (forgotten, _) = shell.run(0, &["last-backup", "--forget"])?;
    ensure!(forgotten.starts_with("last complete backup: none"), "{forgotten}");
    expect(0, false)
}

#[test]
fn credentials_saved_on_windows_are_accepted() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let save = |name: &str, text: &str| -> anyhow::Result<String> {
        let text = format!("\u{feff}{text}\n").replace('\n', "\r\n");
        let path = cluster.state.path().join(name);
        std::fs::write(&path, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)))?;
        Ok(path.display().to_string())
    };
    let secret = "0123456789abcdef".repeat(3);
    cluster
        .admin(0, &["user", "add", "ann", "--role", "admin", "--secret-file", &save("secret", &secret)?])?;
    let ca = save("ca.pem", &std::fs::read_to_string(cluster.ca_file())?)?;
    let layout = save("layout.toml", "replicas = 1\n[members]\nn1 = {}")?;
    let apply = |secret: &str| {
        let mut command = cluster.command();
        command.args(["plan", "apply", &layout, "--dry-run", "--cacert", &ca]).env("GRAMME_SECRET", secret);
        command.env("GRAMME_ENDPOINT", format!("{}\r", cluster.address(0))).output()
    };
    let output = apply(&format!("\u{feff}{secret}\r"))?;
    ensure!(output.status.success(), "{output:?}");
    let output = apply("two\nlines")?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains("GRAMME_SECRET must"), "{output:?}");
    Ok(())
}

#[test]
fn exit_codes_report_unreachable_nodes() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    // The first node is down, so the CLI tries the next one.
    cluster.kill(0)?;
    let shell = Shell(&cluster);
    shell.run(0, &["put", "late/k", "x"])?;
    ensure!(shell.run(0, &["get", "late/k"])?.0 == "x", "the read must fail over to another node");
    wait_for("the status reports the node as down", || {
        shell
            .run(5, &["status"])
            .is_ok_and(|(status, _)| status.starts_with("ERROR node-down: cannot reach n1"))
    })?;
    // The read before the write fails, so nothing is written.
    shell.run(4, &["put", "late/k", "y", "--r", "all"])?;
    let has_metric = |series: &str| cluster.http(1).metric(series).is_ok_and(|value| value > 0.0);
    wait_for("the metrics report the node as down", || {
        has_metric(r#"gramme_health_check{code="node-down",severity="error"}"#)
    })?;
    cluster.http(1).get("/buckets/late/keys/k?r=all&pr=all")?.assert_status(503)?;
    ensure!(has_metric(
        r#"gramme_request_duration_seconds_count{interface="http",operation="get",result="error"}"#
    ));
    // The remaining nodes store these changes, although the requests fail.
    shell.run(6, &["put", "late/k", "y", "--w", "all"])?;
    shell.run(6, &["delete", "late/other", "--blind", "--w", "all"])?;
    shell.run(6, &["props", "other", "w=1"])?;
    // A backup can be complete while a node is down.
    let backup = br#"{"started_at_ms": 1}"#;
    cluster
        .http(1)
        .send("PUT", "/admin/backup/last", gramme_testkit::http::JSON, backup)?
        .assert_status(204)?;
    // An import that rejects a line reports a possible change only if it also wrote a line.
    shell.run_input(4, &["import", "--allow-unreachable"], b"invalid\n")?;
    shell.run_input(
        6,
        &["import", "--allow-unreachable"],
        b"invalid\n{\"bucket\":\"late\",\"key\":\"new\",\"value\":\"x\"}\n",
    )?;
    let second = text(&cluster.config(1));
    let (_, refused) = shell.run(4, &["node", "--config", &second])?;
    ensure!(refused.contains("in use by another process"), "{refused}");
    cluster.kill(1)?;
    cluster.kill(2)?;
    let shell = Shell(&cluster);
    shell.run(3, &["get", "late/k"])?;
    shell.run(3, &["put", "late/k", "z", "--blind"])?;
    Ok(())
}

#[test]
fn bench_measures_any_cluster_in_its_own_bucket() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let printed =
        cluster.run(&["bench", "--once", "--keys=8", "--concurrency=2", "--endpoint", cluster.address(0)])?;
    ensure!(printed.contains(" 8 operations"), "{printed}");
    let exported = cluster.run(&["export"])?;
    let is_temporary = |line: &str| line.contains("gramme-bench-fsync") && line.contains("expires");
    ensure!(exported.lines().count() == 8 && exported.lines().all(is_temporary), "{exported}");
    Ok(())
}

#[test]
fn unknown_ca_error_says_how_to_trust_it() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let endpoint = format!("https://{}", cluster.address(0));
    let status = |more: &[&str]| {
        cluster
            .command()
            .env_remove("GRAMME_CACERT")
            .args(["buckets", "--endpoint", &endpoint])
            .args(more)
            .output()
    };
    let error = String::from_utf8(status(&[])?.stderr)?;
    ensure!(error.contains("`gramme certificate show-ca`") && error.contains("--cacert"), "{error}");
    let file = cluster.state.path().join("saved.pem");
    std::fs::write(&file, cluster.admin(0, &["certificate", "show-ca"])?)?;
    ensure!(status(&["--cacert", &text(&file)])?.status.success());
    Ok(())
}

#[test]
fn node_warns_about_sled() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(1).engine("sled").start()?;
    wait_for("the log has the warning", || {
        std::fs::read_to_string(cluster.log(0)).is_ok_and(|log| log.contains("WARN the engine sled can lose"))
    })
}
