//! Tests the container image by running two nodes, each with the unpacked image as its root directory.
//!
//! One node bootstraps a cluster, and the other joins automatically.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::dev::wait_for;
use super::ports::free_port;
use super::programs::Programs;
use crate::package::image;
use crate::run::{ChildGuard, output, succeeds, text};

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    if !succeeds("unshare", &["--map-root-user", "--root=/", "true"]) {
        println!(
            "skipping the image test because this machine does not allow changing a process's root directory"
        );
        return Ok(());
    }
    let here = tempfile::tempdir()?;
    let image = image::make(&programs.gramme, here.path())?;
    let container = |name| Container::new(&image, &programs.gramme, &here.path().join(name), name);
    let (first, second) = (container("n1")?, container("n2")?);
    let (_first, node) = (first.start()?, second.start()?);
    // Both nodes wait until they belong to a cluster.
    first.run(&["init", "--cluster", "shop"])?;
    wait_for("the first node is ready", || first.run(&["status", "--ready"]).is_ok())
        .with_context(|| fs::read_to_string(first.root.clone() + "/log").unwrap_or_default())?;
    fs::write(second.root.clone() + "/join/token", first.run(&["token", "create", "--max-uses", "2"])?)?;
    wait_for("the second node is ready", || second.run(&["status", "--ready"]).is_ok())
        .with_context(|| fs::read_to_string(second.root.clone() + "/log").unwrap_or_default())?;
    first.run(&["plan", "add", "n2"])?;
    first.run(&["plan", "commit"])?;
    first.run(&["put", "fruit/apple", "red"])?;
    let apple = second.run(&["get", "fruit/apple"])?;
    ensure!(apple == "red", "{apple}");
    // After losing its data, the node starts with an empty store automatically, because no operator can pass
    // `--lost-disk` to a container.
    drop(node);
    fs::remove_dir_all(second.root.clone() + "/data/data")?;
    let _node = second.start()?;
    wait_for("the second node serves reads again", || second.run(&["get", "fruit/apple"]).is_ok())
}

/// A simulated container: an unpacked image that serves as the root directory of a process.
struct Container {
    root: String,
    /// The image's runtime configuration, such as its entrypoint and environment.
    config: Value,
    environment: Vec<(String, String)>,
}

impl Container {
    fn new(image: &Path, gramme: &Path, root: &Path, name: &str) -> anyhow::Result<Self> {
        let (image, root) = (text(image)?, text(root)?.to_owned());
        fs::create_dir(&root)?;
        output("tar", &["--extract", "--file", image, "--directory", &root])?;
        let read = |file: &str| -> anyhow::Result<Value> {
            Ok(serde_json::from_slice(&fs::read(format!("{root}/{file}"))?)?)
        };
        let manifest = read("manifest.json")?;
        let part =
            |part: &Value| part.as_str().map(str::to_owned).context("the image manifest is incomplete");
        let config = read(&part(&manifest[0]["Config"])?)?["config"].take();
        let layer = format!("{root}/{}", part(&manifest[0]["Layers"][0])?);
        output("tar", &["--extract", "--no-same-owner", "--file", &layer, "--directory", &root])?;
        // Unlike the binary in a released image, the test binary is dynamically linked.
        for library in
            output("ldd", &[text(gramme)?])?.split_whitespace().filter(|word| word.starts_with('/'))
        {
            let at = format!("{root}{library}");
            fs::create_dir_all(Path::new(&at).parent().context("the library path has no parent")?)?;
            // Copy in a subprocess. If this process had the file open for writing, a child forked by another
            // thread could inherit the descriptor, and executing the file would fail.
            output("cp", &[library, &at])?;
        }
        // Container engines provide this file.
        fs::write(format!("{root}/etc/hosts"), "127.0.0.1 localhost\n")?;
        fs::create_dir(format!("{root}/join"))?;
        let mut environment: Vec<(String, String)> = config["Env"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|set| set.as_str()?.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        // All containers share this machine's ports.
        let (http, quic) = (free_port()?, free_port()?);
        let own = [
            ("GRAMME_NAME", name.to_owned()),
            ("GRAMME_HTTP_ADDR", format!("0.0.0.0:{http}")),
            ("GRAMME_QUIC_ADDR", format!("0.0.0.0:{quic}")),
            ("GRAMME_ADVERTISE_ADDR", format!("localhost:{quic}")),
        ];
        environment.extend(own.map(|(name, value)| (name.to_owned(), value)));
        Ok(Self { root, config, environment })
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

    fn start(&self) -> anyhow::Result<ChildGuard> {
        let log = fs::File::create(self.root.clone() + "/log")?;
        Ok(ChildGuard(
            self.command(&[self.config["Cmd"][0].as_str().context("the image has no Cmd")?])?
                .stderr(log)
                .spawn()?,
        ))
    }

    fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.command(arguments)?.output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {stderr}", arguments.join(" "));
        Ok(String::from_utf8(output.stdout)?)
    }
}
