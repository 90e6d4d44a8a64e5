//! Stores real files through HTTP and the native client while nodes are killed.
//!
//! Afterward, every acknowledged file must be readable through each node, byte for byte.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::{example, text};
use gramme_testkit::{TestCluster, supervise};
use tempfile::TempDir;
use xtask::run::{output, root};

/// File sizes from 0 bytes to the value size limit, including chunk and frame boundaries.
const SIZES: [usize; 14] = [
    0,
    1,
    100,
    1_023,
    4_096,
    65_000,
    65_535,
    65_536,
    65_537,
    131_072,
    300_000,
    700_001,
    (1 << 20) - 1,
    1 << 20,
];
/// The maximum number of attempts to write a file while the cluster is unavailable.
const MAX_WRITE_ATTEMPTS: usize = 50;

/// The paths of the files to store.
struct Files {
    names: Vec<PathBuf>,
    _sizes: TempDir,
}

impl Files {
    /// Lists every fifth file in this repository except the fuzz corpora, and generates one file for each of
    /// `SIZES`.
    fn collect() -> anyhow::Result<Self> {
        let listed =
            output("git", &["ls-files", "--cached", "--others", "--exclude-standard", ":!*/corpus/*"])?;
        let mut names: Vec<PathBuf> =
            listed.lines().step_by(5).map(|name| root().join(name)).filter(|path| path.is_file()).collect();
        let sizes = tempfile::tempdir()?;
        for size in SIZES {
            let path = sizes.path().join(format!("size-{size}"));
            // Random bytes, different for each size.
            let mut state = size as u64 | 1;
            let bytes: Vec<u8> = (0..size).map(|_| next(&mut state)).collect();
            std::fs::write(&path, bytes)?;
            names.push(path);
        }
        Ok(Self { names, _sizes: sizes })
    }
}

/// Returns the next byte of a xorshift generator.
fn next(state: &mut u64) -> u8 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    (*state >> 32) as u8
}

fn object_path(file: &Path) -> String {
    format!(
        "/buckets/http-files/keys/{}",
        text(file).replace('%', "%25").replace('/', "%2F").replace(' ', "%20")
    )
}

#[test]
fn acknowledged_files_survive_killed_nodes() -> anyhow::Result<()> {
    supervise!();
    let files = Files::collect()?;
    let mut cluster = TestCluster::start(3)?;
    let third = files.names.len() / 3;
    let (first, rest) = files.names.split_at(third);
    let (second, last) = rest.split_at(third);

    let mut stored = BTreeMap::new();
    store(&cluster, first, &mut stored)?;
    // Kill a node while writes are in progress.
    let native = NativeStore::spawn(&cluster, &files.names)?;
    native.wait_for(files.names.len() / 4);
    cluster.kill(0)?;
    store(&cluster, second, &mut stored)?;
    check(&[cluster.http(1), cluster.http(2)], &stored)?;
    native.finish()?;
    cluster.restart(0)?;
    cluster.wait_until_ready()?;
    store(&cluster, last, &mut stored)?;

    // Kill all nodes before restarting any of them.
    (0..3).try_for_each(|at| cluster.kill(at))?;
    (0..3).try_for_each(|at| cluster.restart(at))?;
    cluster.wait_until_ready()?;
    ensure!(stored.len() == files.names.len(), "not every file was stored");
    check(&[cluster.http(0), cluster.http(1), cluster.http(2)], &stored)?;
    check_native(&cluster, &files.names)?;
    println!("read back {} files unchanged through each node and the native client", stored.len());
    Ok(())
}

/// Stores files over HTTP, through any node that accepts them.
fn store(
    cluster: &TestCluster,
    files: &[PathBuf],
    stored: &mut BTreeMap<PathBuf, Vec<u8>>,
) -> anyhow::Result<()> {
    for (at, file) in files.iter().enumerate() {
        let bytes = std::fs::read(file)?;
        store_one(cluster, at, file, &bytes)?;
        stored.insert(file.clone(), bytes);
    }
    Ok(())
}

fn store_one(cluster: &TestCluster, first: usize, file: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let path = object_path(file);
    for attempt in 0..MAX_WRITE_ATTEMPTS {
        let http = cluster.http((first + attempt) % cluster.nodes());
        // Use the context of a new read, since an earlier attempt with unknown outcome may have been stored.
        let Ok(read) = http.get(&path) else { continue };
        let context = read.header("x-gramme-context").unwrap_or_default().to_owned();
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        match http.put(&path, headers, bytes) {
            Ok(response) if response.status == 204 => return Ok(()),
            Ok(response) => ensure!(response.status == 503, "{}: HTTP {}", text(file), response.status),
            Err(_) => {}
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    anyhow::bail!("{} was never accepted", text(file))
}

fn check(nodes: &[HttpClient], stored: &BTreeMap<PathBuf, Vec<u8>>) -> anyhow::Result<()> {
    for (file, bytes) in stored {
        for (at, http) in nodes.iter().enumerate() {
            let read = http
                .get(&object_path(file))?
                .assert_status(200)
                .with_context(|| format!("reading {} through node {at}", text(file)))?;
            ensure!(read.body == *bytes, "{} has different contents through node {at}", text(file));
        }
    }
    Ok(())
}

/// A background process of the native client's `files` example, which stores the test files.
struct NativeStore {
    child: std::process::Child,
    acked: std::sync::mpsc::Receiver<String>,
    wanted: usize,
}

impl NativeStore {
    fn spawn(cluster: &TestCluster, files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut child = Command::new(example("files"))
            .args(["store".to_owned(), text(&cluster.cluster_json()), "native-files".to_owned()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the example")?;
        let mut input = child.stdin.take().context("stdin is not piped")?;
        let list: String = files.iter().map(|file| text(file) + "\n").collect();
        std::thread::spawn(move || input.write_all(list.as_bytes()));
        let lines = BufReader::new(child.stdout.take().context("stdout is not piped")?).lines();
        let (sender, acked) = std::sync::mpsc::channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Self { child, acked, wanted: files.len() })
    }

    /// Waits for `count` acknowledgments, or until the process closes its output.
    fn wait_for(&self, count: usize) {
        self.acked.iter().take(count).for_each(drop);
    }

    fn finish(mut self) -> anyhow::Result<()> {
        let status = self.child.wait()?;
        ensure!(status.success(), "the native client did not store all {} files", self.wanted);
        Ok(())
    }
}

fn check_native(cluster: &TestCluster, files: &[PathBuf]) -> anyhow::Result<()> {
    let mut child = Command::new(example("files"))
        .args(["check".to_owned(), text(&cluster.cluster_json()), "native-files".to_owned()])
        .stdin(Stdio::piped())
        .spawn()
        .context("cannot start the example")?;
    let list: String = files.iter().map(|file| text(file) + "\n").collect();
    child.stdin.take().context("stdin is not piped")?.write_all(list.as_bytes())?;
    ensure!(child.wait()?.success(), "files stored by the native client are missing or differ");
    Ok(())
}
