//! Follows the procedures of `docs/security.md` for each kind of stolen credential, while an attacker is connected to
//! every node and an application keeps working.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, bail, ensure};
use gramme_client::gramme_transport::CertificateAuthority;
use gramme_client::gramme_transport::raw::{Connection, ConnectionEvent, Endpoint, Protocol};
use gramme_client::{Client, Config, ConnectError, Credentials, Error};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::text;
use gramme_testkit::redis::{RawClient, subscribe};
use gramme_testkit::{Stream, TestCluster, plan_id, supervise, wait_for};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

const STOLEN: &str = "a-secret-that-an-attacker-has-stolen";

/// The ways to revoke the secret of the user `eve`, and whether they take effect before the command returns.
const SECRET_REVOCATIONS: [(&str, bool); 7] = [
    ("set-permissions eve --role read", true),
    ("rotate-secret eve", true),
    ("rotate-secret eve --keep-old 1h --role read", true),
    ("rotate-secret eve --keep-old 1h --bucket 0", true),
    ("rotate-secret eve --keep-old 1s", false),
    ("rotate-secret eve --secret-file FILE --ttl 1s", false),
    ("remove eve", true),
];

#[test]
fn revocation_ends_all_activity_of_credential() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    cluster.join_node()?;
    let application = Application::default();
    *application.secret.lock().expect("no panic") =
        cluster.admin(0, &["user", "add", "app", "--role", "write"])?;
    std::thread::scope(|scope| {
        let cluster = &cluster;
        let application = &application;
        let threads = [0, 1, 2].map(|at| scope.spawn(move || application.run(cluster, at)));
        let revoke = || {
            for (command, is_immediate) in SECRET_REVOCATIONS {
                revoke_secret(cluster, command, is_immediate).context(command)?;
            }
            remove_admin_who_resists(cluster)?;
            application.rotate_secret(cluster)?;
            revoke_certificates(cluster)?;
            application.wait_for_progress()
        };
        let result = revoke();
        application.is_stopped.store(true, Ordering::Relaxed);
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic")).and(result)
    })
}

/// An application that writes through three nodes, and reconnects when it is given a new secret.
#[derive(Default)]
struct Application {
    secret: Mutex<String>,
    writes: [AtomicU64; 3],
    is_stopped: AtomicBool,
}

impl Application {
    fn run(&self, cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
        let secret = || self.secret.lock().expect("no panic").clone();
        let is_running = || !self.is_stopped.load(Ordering::Relaxed);
        while is_running() {
            let used = secret();
            let mut client = RawClient::connect(cluster.redis(at).with_secret(Some(&used)))?;
            while is_running() && secret() == used {
                client
                    .expect(&format!("SET app-{at} value"), "+OK|")
                    .context("the application saw an error")?;
                self.writes[at].fetch_add(1, Ordering::Relaxed);
                // Leave the CPU to other tests.
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        }
        Ok(())
    }

    fn wait_for_progress(&self) -> anyhow::Result<()> {
        self.writes.iter().try_for_each(|writes| {
            let before = writes.load(Ordering::Relaxed);
            wait_for("the application writes", || writes.load(Ordering::Relaxed) > before + 10)
        })
    }

    fn rotate_secret(&self, cluster: &TestCluster) -> anyhow::Result<()> {
        let new = cluster.admin(0, &["user", "rotate-secret", "app", "--keep-old", "1h"])?;
        ensure!(cluster.run(&["user", "list"])?.contains("old secret valid until"));
        self.wait_for_progress()?;
        let file = cluster.state.path().join("app.secret");
        fs::write(&file, &new)?;
        let old = std::mem::replace(&mut *self.secret.lock().expect("no panic"), new);
        self.wait_for_progress()?;
        cluster.admin(0, &["user", "rotate-secret", "app", "--secret-file", &text(&file)])?;
        ensure!(RawClient::connect(cluster.redis(1).with_secret(Some(&old))).is_err());
        Ok(())
    }
}

fn revoke_secret(cluster: &TestCluster, command: &str, is_immediate: bool) -> anyhow::Result<()> {
    let file = text(&cluster.state.path().join("stolen.secret"));
    fs::write(&file, format!("{STOLEN}\n"))?;
    let _ = cluster.admin(0, &["user", "remove", "eve"]);
    ensure!(cluster.admin(0, &["user", "add", "eve", "--role", "write", "--secret-file", &file])?.is_empty());
    let mut attacks = (0..3).map(|at| Attack::start(cluster, at)).collect::<anyhow::Result<Vec<_>>>()?;
    cluster.admin(0, &Vec::from_iter(format!("user {command}").replace("FILE", &file).split(' ')))?;
    if is_immediate {
        for attack in &mut attacks {
            attack.finish_writes();
        }
    }
    for (at, attack) in attacks.into_iter().enumerate() {
        attack.check_has_ended()?;
        wait_for("the watch ends", || cluster.http(at).stat("watches").is_ok_and(|count| count == 0))?;
    }
    cluster.http(0).get("/buckets/loot/keys/upload")?.assert_status(404)?;
    RawClient::connect(cluster.redis(0))?.expect("EXISTS transaction", ":0|")
}

/// Removes an admin while an attacker keeps rewriting that account at every node.
fn remove_admin_who_resists(cluster: &TestCluster) -> anyhow::Result<()> {
    for _ in 0..3 {
        let secret = cluster.admin(0, &["user", "add", "deploy", "--role", "admin"])?;
        let account = cluster.http(0).get("/admin/backup/users")?.json()?["deploy"].to_string();
        let rewrites = AtomicU64::new(0);
        let is_removed = AtomicBool::new(false);
        let rewrite = |at| {
            let attacker = HttpClient::new(cluster.http(at).endpoint().with_secret(Some(&secret)));
            while !is_removed.load(Ordering::Relaxed) {
                let json = [("content-type", "application/json")];
                let response = attacker.send("PUT", "/admin/users/deploy", &json, account.as_bytes());
                rewrites.fetch_add(
                    response.is_ok_and(|response| response.status == 204).into(),
                    Ordering::Relaxed,
                );
            }
        };
        std::thread::scope(|scope| {
            let _attackers = [0, 0, 1, 2].map(|at| scope.spawn(move || rewrite(at)));
            let started = wait_for("the attack starts", || rewrites.load(Ordering::Relaxed) > 5);
            let removed = started.and_then(|()| cluster.run(&["user", "remove", "deploy"]));
            is_removed.store(true, Ordering::Relaxed);
            removed
        })?;
        ensure!(!cluster.run(&["user", "list"])?.contains("deploy"));
    }
    Ok(())
}

/// One of each long-lived activity that a secret can start at a node.
struct Attack {
    idle: RawClient,
    subscriber: RawClient,
    transaction: RawClient,
    watch: Stream,
    upload: Stream,
    kept_alive: Stream,
}

impl Attack {
    fn start(cluster: &TestCluster, at: usize) -> anyhow::Result<Self> {
        let redis = cluster.redis(at);
        let http = cluster.http(at);
        let redis = redis.with_secret(Some(STOLEN));
        let http = http.endpoint().with_secret(Some(STOLEN));
        // Each request is known to be authorized once its response starts with `expected`.
        let send = |request: &str, headers: &str, expected: &str| {
            let mut stream = http.connect()?;
            let mut start = vec![0; expected.len()];
            write!(
                stream,
                "{request} HTTP/1.1\r\nHost: localhost\r\n{}{headers}\r\n",
                http.authorization_line()
            )?;
            stream.flush()?;
            stream.read_exact(&mut start)?;
            ensure!(start == expected.as_bytes(), "{request}: {}", start.escape_ascii());
            Ok(stream)
        };
        let watch = send("GET /buckets/loot/keys/a?wait=300000", "", "")?;
        let mut transaction = RawClient::connect(&redis)?;
        wait_for("the watch starts", || cluster.http(at).stat("watches").is_ok_and(|count| count == 1))?;
        transaction.expect("MULTI\nSET transaction done", "+OK|+QUEUED|")?;
        let upload_headers = "Content-Type: text/plain\r\nContent-Length: 4\r\nExpect: 100-continue\r\n";
        Ok(Self {
            idle: RawClient::connect(&redis)?,
            subscriber: subscribe(&redis, "news")?,
            transaction,
            watch,
            upload: send("PUT /buckets/loot/keys/upload", upload_headers, "HTTP/1.1 100")?,
            kept_alive: send("GET /buckets/loot/keys/a", "", "HTTP/1.1 404")?,
        })
    }

    fn finish_writes(&mut self) {
        // The connections may already be closed.
        let _ = (self.upload.write_all(b"done"), self.transaction.send("EXEC"));
    }

    fn check_has_ended(self) -> anyhow::Result<()> {
        let Self { idle, subscriber, transaction, watch, upload, kept_alive } = self;
        for (name, client) in [("idle", idle), ("subscriber", subscriber), ("transaction", transaction)] {
            client.wait_until_closed().context(name)?;
        }
        for (name, mut stream) in [("watch", watch), ("upload", upload), ("kept alive", kept_alive)] {
            let mut rest = Vec::new();
            match stream.read_to_end(&mut rest) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    bail!("{name} is open")
                }
                _ => {}
            }
            // The upload may have written to a closed connection, whose reset can discard the response.
            ensure!(name != "watch" || rest.starts_with(b"HTTP/1.1 401"), "{name}: {}", rest.escape_ascii());
        }
        Ok(())
    }
}

fn revoke_certificates(cluster: &TestCluster) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let admin = |at, command: &str| cluster.admin(at, &Vec::from_iter(command.split(' ')));
    let commit = |staged: &str| admin(0, &format!("plan commit --id {}", plan_id(staged)?));
    let read = |at, name: &str| fs::read_to_string(cluster.node_dir(at).join(name));
    let trusted = read(0, "ca.pem")?;
    let name = cluster.http(0).status()?.cluster;
    let ca = CertificateAuthority::load(&name, &trusted, read(0, "ca.key")?)?;
    let attack = |certificate: &str, key: &str, protocol| {
        let credentials =
            || Ok(Credentials::from_pem(trusted.as_bytes(), certificate.as_bytes(), key.as_bytes())?);
        NativeAttack::start(cluster, &runtime, &credentials, protocol)
    };
    let attack_as_client = |name: &str, options: &str| {
        let directory = cluster.state.path().join(name);
        admin(0, &format!("certificate issue-client {name} {options} --dir {}", text(&directory)))?;
        let read = |file: &str| fs::read_to_string(directory.join(file));
        attack(&read("client.pem")?, &read("client.key")?, Protocol::Client)
    };

    let client = attack_as_client("thief", "--role read --bucket loot")?;
    commit(&admin(0, "plan revoke-client thief")?)?;
    client.check_has_ended(cluster).context("a revoked client")?;
    client.check_is_told_of_revocation(cluster, &runtime, &cluster.state.path().join("thief"))?;

    attack_as_client("brief", "--role write --ttl 8s")?
        .check_has_ended(cluster)
        .context("an expired client")?;

    let token = admin(0, "token create")?;
    fs::remove_dir_all(cluster.node_dir(0).join("tokens"))?;
    check_token_is_rejected(cluster, &token, cluster.state.path())?;

    let client = attack_as_client("forged", "--role admin")?;
    let node = ca.issue_node(&[])?;
    let node = attack(&node.certificate, &node.key, Protocol::Node)?;
    // The fourth node belongs to the attacker, and keeps running.
    let stolen = attack(&read(3, "node.pem")?, &read(3, "node.key")?, Protocol::Client)?;
    let remove = format!("plan force-remove {}", cluster.node_id(3)?);
    admin(0, "certificate rotate-ca")?;
    for (at, name) in [(1, "ca.pem"), (1, "ca.key"), (2, "ca.pem"), (2, "ca.key")] {
        fs::copy(cluster.node_dir(0).join(name), cluster.node_dir(at).join(name))?;
    }
    for command in ["certificate renew", "certificate rotate-ca --finish"] {
        (0..3).try_for_each(|at| admin(at, command).map(drop))?;
    }
    client.check_is_disconnected().context("a client of the old CA")?;
    node.check_is_disconnected().context("a node of the old CA")?;
    stolen.check_is_disconnected().context("a stolen node key")?;
    wait_for("the attacker's node is down", || admin(0, &remove).is_ok())?;
    commit(&admin(0, "plan show")?).map(drop)
}

fn check_token_is_rejected(cluster: &TestCluster, token: &str, directory: &Path) -> anyhow::Result<()> {
    let config = directory.join("gramme.toml");
    fs::write(&config, "name = \"intruder\"\nquic_addr = \"127.0.0.1:1\"\n")?;
    let output = cluster.command().args(["join", token, "--config", &text(&config)]).output()?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains("unknown or expired join token"), "{output:?}");
    Ok(())
}

/// An idle QUIC connection to each node, and a watch if the connections are those of a client.
struct NativeAttack {
    connections: Vec<Connection>,
    client: Option<Client>,
    _events: mpsc::Receiver<ConnectionEvent>,
}

impl NativeAttack {
    fn start(
        cluster: &TestCluster,
        runtime: &Runtime,
        credentials: &dyn Fn() -> anyhow::Result<Credentials>,
        protocol: Protocol,
    ) -> anyhow::Result<Self> {
        let _context = runtime.enter();
        let (sender, events) = mpsc::channel(10_000);
        let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), Arc::new(credentials()?), None, sender)?;
        let addresses = (0..3).map(|at| cluster.quic_address(at).parse()).collect::<Result<Vec<_>, _>>()?;
        let connect = |address: &_| runtime.block_on(endpoint.connect(*address, protocol, None));
        let connections = addresses.iter().map(connect).collect::<Result<_, _>>()?;
        let client = if protocol == Protocol::Client {
            Some(runtime.block_on(Client::connect(Config::new(credentials()?, addresses)))?)
        } else {
            None
        };
        if let Some(client) = client.clone() {
            runtime.spawn(async move {
                let mut watch = client.bucket("loot").watch("a");
                while watch.next().await.is_ok() {}
            });
            wait_for("the watch starts", || watches(cluster).is_some_and(|count| count > 0))?;
        }
        Ok(Self { connections, client, _events: events })
    }

    /// Checks the errors of the running client, and of a new one with the certificate in `directory`.
    ///
    /// Each request is repeated, because a node may close the connection before it has replied.
    fn check_is_told_of_revocation(
        &self,
        cluster: &TestCluster,
        runtime: &Runtime,
        directory: &Path,
    ) -> anyhow::Result<()> {
        let explains = |reason: &str| reason.contains("was revoked") && reason.contains("another name");
        let is_explained = |error: Error| matches!(error, Error::Denied(reason) if explains(&reason));
        let bucket = self.client.as_ref().context("no client")?.bucket("loot");
        wait_for("a get is denied", || {
            runtime.block_on(async { bucket.get("a").await }).is_err_and(is_explained)
        })?;
        wait_for("a put is denied", || {
            runtime.block_on(async { bucket.put("a", "b").await }).is_err_and(is_explained)
        })?;
        wait_for("a new client is denied", || {
            let config = Config::from_dir(directory, [cluster.quic_address(0)]).expect("a certificate");
            let result = runtime.block_on(Client::connect(config));
            matches!(result, Err(ConnectError::Denied(reason)) if explains(&reason))
        })
    }

    fn check_is_disconnected(&self) -> anyhow::Result<()> {
        wait_for("the connections are closed", || self.connections.iter().all(Connection::is_closed))
    }

    fn check_has_ended(&self, cluster: &TestCluster) -> anyhow::Result<()> {
        self.check_is_disconnected()?;
        wait_for("the watch ends", || watches(cluster) == Some(0))
    }
}

fn watches(cluster: &TestCluster) -> Option<u64> {
    (0..3).map(|at| cluster.http(at).stat("watches").ok()).sum()
}
