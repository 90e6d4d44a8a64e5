//! Tests backups with real S3 servers. `cargo xtask cluster --s3` runs them.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::programs::text;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::output;
use xtask::tools::Tool;

use super::drill;
use super::faulty_proxy::{self, Fault};

const SEAWEEDFS: Tool = Tool::Conda { program: "weed", package: "seaweedfs=4.18" };
const RCLONE: Tool = Tool::Conda { program: "rclone", package: "rclone=1.73.3" };
const ACCESS_KEY: &str = "gramme";
const SECRET_KEY: &str = "not-a-secret";
const LOCATION: &str = "s3://backups/shop";

/// A running S3 server with the bucket `backups`.
struct Server {
    process: Child,
    port: u16,
    environment: Vec<(String, String)>,
}

impl Server {
    fn start(command: &mut Command, scheme: &str, port: u16) -> anyhow::Result<Self> {
        let variables = [
            ("AWS_ENDPOINT_URL", &*format!("{scheme}://127.0.0.1:{port}")),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ];
        let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let process = command.envs(variables).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let server = Self { process, port, environment };
        wait_for("the S3 server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok())?;
        Ok(server)
    }

    fn seaweedfs(directory: &Path) -> anyhow::Result<Self> {
        let mut command = SEAWEEDFS.command()?;
        let port = free_port()?;
        command.current_dir(directory).args([
            "server",
            "-s3",
            "-ip=127.0.0.1",
            "-dir=.",
            "-master.telemetry=false",
        ]);
        command.args(["-master.volumeSizeLimitMB=256", "-volume.max=32", "-s3.port.iceberg=0"]);
        let master = [free_port()?, free_port()?];
        for (service, [http, grpc]) in [
            ("master", master),
            ("volume", [free_port()?, free_port()?]),
            ("filer", [free_port()?, free_port()?]),
            ("s3", [port, free_port()?]),
        ] {
            command.args([format!("-{service}.port={http}"), format!("-{service}.port.grpc={grpc}")]);
        }
        let server = Self::start(&mut command, "http", port)?;
        let user = format!("{ACCESS_KEY}:{SECRET_KEY}");
        let url = format!("http://127.0.0.1:{port}/backups");
        let create =
            ["--fail", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user, "--request", "PUT", &url];
        wait_for("the bucket is created", || output("curl", &create).is_ok())?;
        Ok(server)
    }

    /// Starts rclone with the TLS certificate of a node.
    fn rclone(directory: &Path, cluster: &TestCluster) -> anyhow::Result<Self> {
        let mut command = RCLONE.command()?;
        let port = free_port()?;
        std::fs::create_dir(directory.join("backups"))?;
        command.args(["serve", "s3", "--addr", &format!("127.0.0.1:{port}")]).arg(directory);
        command.args(["--auth-key", &format!("{ACCESS_KEY},{SECRET_KEY}")]);
        let file = |name: &str| cluster.node_dir(0).join(name);
        command.arg("--cert").arg(file("node.pem")).arg("--key").arg(file("node.key"));
        let mut server = Self::start(&mut command, "https", port)?;
        server.environment.push(("AWS_CA_BUNDLE".to_owned(), text(&cluster.ca_file())));
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "run by `cargo xtask cluster --s3`"]
fn flushed_database_is_restored_from_s3() -> anyhow::Result<()> {
    supervise!();
    super::require_programs()?;
    let directory = tempfile::tempdir()?;
    let server = Server::seaweedfs(directory.path())?;
    drill::run(LOCATION, server.environment.clone())
}

#[test]
#[ignore = "run by `cargo xtask cluster --s3`"]
fn backups_survive_faults_of_service() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let directory = tempfile::tempdir()?;
    let server = Server::seaweedfs(directory.path())?;
    let mut shell = drill::shell(&cluster, server.environment.clone());
    let mut expect = |proxy: &str, command: &str, part: &str| {
        let printed = shell.run_command(&format!(
            "AWS_ENDPOINT_URL={proxy} gramme {command} {LOCATION} && echo succeeded"
        ))?;
        ensure!(printed.contains(part) && printed.contains("succeeded"), "{command}: {printed}");
        Ok(())
    };
    let fail_always = |is_affected: fn(&str) -> bool, status, code| {
        faulty_proxy::start(server.port, move |head| is_affected(head).then_some(Fault::Reject(status, code)))
    };
    let fail_first = |part: &'static str, mut faults: Vec<Fault>| {
        faulty_proxy::start(server.port, move |head| faults.pop_if(|_| head.contains(part)))
    };
    cluster.run(&["put", "b/k", "v"])?;

    let object_lock = fail_always(
        |head| head.starts_with("put") && !head.contains("x-amz-checksum-"),
        400,
        "InvalidRequest",
    )?;
    expect(&object_lock, "backup --create", "1 keys")?;
    let no_checksums = fail_always(|head| head.contains("x-amz-checksum-"), 501, "NotImplemented")?;
    expect(&no_checksums, "backup", "1 keys")?;
    let no_bulk_deletes = fail_always(|head| head.starts_with("post"), 400, "NotImplemented")?;
    expect(&no_bulk_deletes, "backup --keep 1msec", "removed")?;
    let temporary =
        vec![Fault::Reject(400, "RequestTimeout"), Fault::Reject(409, "OperationAborted"), Fault::Truncate];
    expect(&fail_first(".settings ", temporary)?, "backup", "retrying")?;
    expect(&fail_first("list-type", vec![Fault::Reject(503, "SlowDown"); 12])?, "backup", "SlowDown")?;
    expect(&fail_first(".rows ", vec![Fault::Truncate, Fault::Stall])?, "restore --all", "1 unchanged")?;
    let full = fail_always(|head| head.starts_with("put"), 507, "StorageFull")?;
    let fixed = "restore --all --at 2999-01-01T00:00:00Z";
    expect(&full, fixed, "could remove")?;
    let read_only = fail_always(|head| !head.starts_with("get"), 403, "AccessDenied")?;
    expect(&read_only, fixed, "could remove")
}

#[test]
#[ignore = "run by `cargo xtask cluster --s3`"]
fn schedule_keeps_backup_that_is_being_restored() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let directory = tempfile::tempdir()?;
    let server = Server::seaweedfs(directory.path())?;
    let mut shell = drill::shell(&cluster, server.environment.clone());
    shell.run_command(&format!(
        "gramme put b/k v && gramme backup {LOCATION} --create && gramme delete b/k"
    ))?;
    let (report_pause, paused) = mpsc::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let proxy = faulty_proxy::start(server.port, move |head| {
        if head.contains(".rows ") {
            report_pause.send(()).ok()?;
            resumed.recv().ok()?;
        }
        None
    })?;
    let mut restore = cluster.command();
    restore
        .args(["restore", LOCATION, "--all"])
        .envs(server.environment.clone())
        .env("AWS_ENDPOINT_URL", proxy);
    let mut restore = restore.spawn()?;
    wait_for("the restore reads a pack", || paused.try_recv().is_ok())?;
    let backup = format!("gramme backup {LOCATION} --keep 1msec");
    let printed = shell.run_command(&format!("{backup} && {backup}"))?;
    drop(resume);
    ensure!(restore.wait()?.success() && printed.contains("keeping"), "{printed}");
    ensure!(cluster.run(&["get", "b/k"])? == "v");
    Ok(())
}

/// Prints the sizes of a full and an incremental backup over TLS, and checks retention and configuration errors.
#[test]
#[ignore = "run by `cargo xtask cluster --s3`"]
fn increment_is_small() -> anyhow::Result<()> {
    const KEYS: usize = 100_000;
    supervise!();
    super::require_programs()?;
    let cluster = TestCluster::start(3)?;
    let directory = tempfile::tempdir()?;
    let server = Server::rclone(directory.path(), &cluster)?;
    let mut shell = drill::shell(&cluster, server.environment.clone());
    let mut redis = RawClient::connect(cluster.redis(0))?;
    let mut write = |keys: usize| {
        (0..keys).step_by(500).try_for_each(|first| {
            let set = |key| {
                format!(
                    r#"SET user:{key} {{"id":{key},"token":"{:032x}","plan":"free"}}"#,
                    rand::random::<u128>()
                )
            };
            redis.expect(&(first..first + 500).map(set).collect::<Vec<_>>().join("\n"), &"+OK|".repeat(500))
        })
    };
    shell.run_command("age-keygen -o backup.key")?;
    let backup = format!("gramme backup {LOCATION} --create --recipient $(age-keygen -y backup.key)");
    for keys in [KEYS, KEYS / 50] {
        write(keys)?;
        print!("{}", shell.run_command(&backup)?);
    }
    let listed: serde_json::Value =
        serde_json::from_str(&shell.run_command(&format!("gramme backup {LOCATION} --list --json"))?)?;
    let added = |at: usize| listed[at]["added_bytes"].as_u64().context("a backup is missing");
    println!("after 2% of the keys changed, the backup added {} of {} bytes", added(1)?, added(0)?);
    ensure!(added(1)? * 10 <= added(0)?);

    for (command, expected) in [
        (format!("{backup} --full --keep 1msec"), "removed"),
        (
            format!("gramme backup {LOCATION} --verify --identity backup.key"),
            "100000 keys; all files are intact",
        ),
        (format!("gramme backup {LOCATION}"), "add --recipient"),
        (format!("AWS_SECRET_ACCESS_KEY=wrong {backup}"), "AWS_SECRET_ACCESS_KEY"),
        (format!("AWS_ACCESS_KEY_ID='{ACCESS_KEY}\r' gramme backup {LOCATION} --list"), "complete"),
        (format!("AWS_CA_BUNDLE= {backup}"), "invalid peer certificate"),
        (backup.replace("s3://backups", "s3://missing"), "Check that the bucket exists"),
    ] {
        let printed = shell.run_command(&command)?;
        ensure!(printed.contains(expected), "{command}: {printed}");
    }
    Ok(())
}
