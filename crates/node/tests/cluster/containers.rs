//! Tests the container image by running processes with the unpacked image as their root directory.
//!
//! One node bootstraps a cluster, and another joins automatically. A third container runs `gramme dev`.
//! `cargo xtask release --test` repeats the test with the finished image.

use std::fs;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::ports::{self, free_port};
use gramme_testkit::processes::send;
use gramme_testkit::programs::gramme;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{Endpoint, supervise, wait_for};
use rustix::process::Signal;
use serde_json::Value;
use xtask::cluster::parameter;
use xtask::release::{Target, image};
use xtask::run::{ChildGuard, output, text};

/// A host name by which clients reach the containers.
const ALLOWED_HOST: &str = "store.example.org";

#[test]
fn containers_form_a_cluster() -> anyhow::Result<()> {
    supervise!();
    with_containers(|[first, second]| test_cluster(first, second))
}

/// A sidecar proxy or a port forward connects from the loopback address.
#[test]
fn local_clients_have_no_access_before_first_user() -> anyhow::Result<()> {
    supervise!();
    with_containers(|[node]| {
        let _node = node.start_default()?;
        node.run(&["init", "--cluster", "shop"])?;
        wait_for("the node is ready", || node.run(&["status", "--ready"]).is_ok())
            .with_context(|| node.log())?;
        let endpoint = |interface| {
            let address = format!("127.0.0.1:{}", node.port(interface)?);
            Endpoint::from(&address).with_ca(&Path::new(&node.root).join("data/ca.pem"))
        };
        let http = endpoint("HTTP")?;
        let redis = endpoint("REDIS")?;
        let path = "/buckets/fruit/keys/apple";
        HttpClient::new(http.clone()).put(path, &[], b"red")?.assert_error(403, "auth-not-configured")?;
        RawClient::connect(redis.clone())?.expect("SET apple red", "-DENIED")?;

        let secret = node.run(&["user", "add", "admin", "--role", "admin"])?;
        let secret = Some(secret.trim());
        HttpClient::new(http.with_secret(secret)).put(path, &[], b"red")?.assert_status(204)?;
        RawClient::connect(redis.with_secret(secret))?.expect("SET apple red", "+OK|")
    })
}

#[test]
fn dev_cluster_is_reachable_from_outside() -> anyhow::Result<()> {
    supervise!();
    with_containers(|[dev]| test_dev(dev).with_context(|| dev.log()))
}

/// Runs `test` with containers named `n1`, `n2`, …. Their image is the parameter `IMAGE`, or else a new one.
fn with_containers<const N: usize>(test: fn(&[Container; N]) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    let image = parameter("IMAGE")
        .or_else(|_| image::make(&[(Target::native_linux(), gramme().to_owned())], &[], None, here.path()))?;
    let container = |name: String| Container::new(&image, &here.path().join(&name), &name);
    let containers =
        (1..=N).map(|number| container(format!("n{number}"))).collect::<anyhow::Result<Vec<_>>>()?;
    test(containers[..].try_into()?)
}

fn test_cluster(first: &Container, second: &Container) -> anyhow::Result<()> {
    let _first = first.start_default()?;
    let node = second.start_default()?;
    // Both nodes wait until they belong to a cluster.
    first.run(&["init", "--cluster", "shop"])?;
    wait_for("the first node is ready", || first.run(&["status", "--ready"]).is_ok())
        .with_context(|| first.log())?;
    fs::write(second.root.clone() + "/join/token", first.run(&["token", "create", "--max-uses", "2"])?)?;
    // The second node loses its data below, so the first one must keep a replica of every key.
    fs::write(first.root.clone() + "/layout.toml", "replicas = 2\nmembers = { n1 = {}, n2 = {} }")?;
    let apply = ["plan", "apply", "/layout.toml", "--timeout", "60s"];
    first.run(&apply).with_context(|| second.log())?;
    // The transfers are usually still in progress.
    let repeated = first.run(&apply)?;
    ensure!(repeated.contains("the cluster matches the file"), "{repeated}");
    first.run(&["transfers", "--watch"])?;
    wait_for("the second node is ready", || second.run(&["status", "--ready"]).is_ok())
        .with_context(|| second.log())?;
    first.run(&["put", "fruit/apple", "red"])?;
    let apple = second.run(&["get", "fruit/apple"])?;
    ensure!(apple == "red", "{apple}");
    TcpStream::connect((external_ip(), second.port("REDIS")?))
        .context("the node does not listen for Redis")?;
    // A node that has joined needs no token, so the operator can delete it.
    fs::remove_file(second.root.clone() + "/join/token")?;
    // After losing its data, the node starts with an empty store automatically, because no operator can pass
    // `--lost-disk` to a container.
    drop(node);
    fs::remove_dir_all(second.root.clone() + "/data/data")?;
    let _node = second.start_default()?;
    wait_for("the second node serves reads again", || {
        second.run(&["get", "fruit/apple"]).is_ok_and(|apple| apple == "red")
    })
}

/// Tests `docker run -p 6379:6379 IMAGE dev`, whose clients do not connect through the loopback interface.
fn test_dev(container: &Container) -> anyhow::Result<()> {
    let mode = fs::metadata(container.root.clone() + "/tmp")?.permissions().mode();
    ensure!(mode & 0o7777 == 0o1777, "/tmp has mode {mode:o}");
    let http = container.port("HTTP")?.to_string();
    let redis = container.port("REDIS")?.to_string();
    let mut dev = container.start(&["dev", "--nodes", "1", "--http-port", &http, "--redis-port", &redis])?;
    wait_for("gramme dev is ready", || container.log().lines().any(|line| line == "ready"))?;
    RawClient::connect(&format!("{}:{redis}", external_ip()))?.expect("INCR visits", ":1|")?;
    container.run(&["status", "--ready", "--endpoint", &format!("127.0.0.1:{http}")])?;
    // The suggested commands must work although the image's environment configures another node.
    let log = container.log();
    let suggested = log.lines().find_map(|line| line.strip_prefix("try: ")).context("no commands to try")?;
    for command in suggested.split(" && ") {
        container.run(&command.split(' ').skip(1).collect::<Vec<_>>())?;
    }
    let client = HttpClient::new(&format!("127.0.0.1:{http}"));
    client.send("GET", "/buckets/fruit/keys/apple", &[("host", ALLOWED_HOST)], b"")?.assert_body(b"red")?;
    send(dev.0.id(), Signal::TERM)?;
    ensure!(dev.0.wait()?.success(), "gramme dev did not stop cleanly");
    Ok(())
}

/// Returns an address of this machine that a server on 127.0.0.1 does not accept connections on. It is a
/// loopback address only if the machine has no network.
fn external_ip() -> IpAddr {
    // Connecting a UDP socket selects a route, but sends nothing.
    let routed = UdpSocket::bind("0.0.0.0:0").and_then(|socket| {
        socket.connect("192.0.2.1:9")?;
        socket.local_addr()
    });
    routed.map_or(IpAddr::from([127, 0, 0, 2]), |address| address.ip())
}

/// A simulated container: an unpacked image that serves as the root directory of a process.
struct Container {
    root: String,
    /// The image's runtime configuration, such as its entrypoint and environment.
    config: Value,
    environment: Vec<(String, String)>,
}

impl Container {
    fn new(image: &Path, root: &Path, name: &str) -> anyhow::Result<Self> {
        let config = image::extract(image, Target::native_linux(), root)?;
        let root = text(root)?.to_owned();
        // The test binary is dynamically linked. For the static binary of a release, `ldd` fails.
        let libraries = output("ldd", &[&format!("{root}/usr/bin/gramme")]).unwrap_or_default();
        for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
            let at = format!("{root}{library}");
            fs::create_dir_all(Path::new(&at).parent().context("the library path has no parent")?)?;
            // Copy in a subprocess. If this process had the file open for writing, a child forked by another
            // thread could inherit the descriptor, and executing the file would fail.
            output("cp", &[library, &at])?;
        }
        // Container engines provide these files.
        for directory in ["join", "dev", "proc/self"] {
            fs::create_dir_all(format!("{root}/{directory}"))?;
        }
        fs::write(format!("{root}/etc/hosts"), "127.0.0.1 localhost\n")?;
        fs::write(format!("{root}/dev/null"), "")?;
        symlink("/usr/bin/gramme", format!("{root}/proc/self/exe"))?;
        let mut environment: Vec<(String, String)> = config["Env"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|set| set.as_str()?.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        // All containers share this machine's ports, so each exposed port is replaced with a free one.
        for (name, value) in environment.iter_mut().filter(|(name, _)| name.ends_with("_ADDR")) {
            let (host, port) = value.rsplit_once(':').with_context(|| format!("{name} has no port"))?;
            let protocol = if name.contains("QUIC") { "udp" } else { "tcp" };
            ensure!(
                config["ExposedPorts"][format!("{port}/{protocol}")].is_object(),
                "{name} is not exposed"
            );
            *value = format!("{host}:{}", free_port()?);
        }
        environment.extend(ports::environment(1).map(|(name, value)| (name.to_owned(), value)));
        let mut container = Self { root, config, environment };
        let advertised = format!("localhost:{}", container.port("QUIC")?);
        let own = [
            ("GRAMME_NAME", name),
            ("GRAMME_ADVERTISE_ADDR", &advertised),
            ("GRAMME_HTTP_ALLOWED_HOSTS", ALLOWED_HOST),
        ];
        container.environment.extend(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        Ok(container)
    }

    /// Returns the port of `interface`, which is `HTTP`, `REDIS` or `QUIC`.
    fn port(&self, interface: &str) -> anyhow::Result<u16> {
        let variable = format!("GRAMME_{interface}_ADDR");
        let address = self.environment.iter().find(|(name, _)| *name == variable);
        let port = address.and_then(|(_, address)| address.rsplit(':').next()?.parse().ok());
        port.with_context(|| format!("the image does not set {variable}"))
    }

    /// Returns a command that runs the image's entrypoint with `arguments`, like `docker exec`.
    fn command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        let text = |value: &Value| {
            value.as_str().map(str::to_owned).context("the image configuration is incomplete")
        };
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", &format!("--root={}", self.root)])
            .arg(format!("--wd={}", text(&self.config["WorkingDir"])?))
            .arg(text(&self.config["Entrypoint"][0])?)
            .args(arguments)
            .env_clear()
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        Ok(command)
    }

    fn start_default(&self) -> anyhow::Result<ChildGuard> {
        self.start(&[self.config["Cmd"][0].as_str().context("the image has no Cmd")?])
    }

    fn start(&self, arguments: &[&str]) -> anyhow::Result<ChildGuard> {
        let log = fs::File::create(self.root.clone() + "/log")?;
        Ok(ChildGuard(self.command(arguments)?.stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    /// Returns the output of the process that was started last.
    fn log(&self) -> String {
        fs::read_to_string(self.root.clone() + "/log").unwrap_or_default()
    }

    fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.command(arguments)?.output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {stderr}", arguments.join(" "));
        Ok(String::from_utf8(output.stdout)?)
    }
}
