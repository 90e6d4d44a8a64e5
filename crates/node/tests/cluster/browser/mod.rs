//! `cargo xtask browser`: tests each page of the web console in Chromium, with hostile names and values, and while the
//! cluster is transferring data and failing.
//!
//! It needs Chromium, Node.js with npm, and access to the npm registry, so it does not run with the other
//! tests.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use gramme_admin::ring_change::Change;
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::programs::gramme;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::{ChildGuard, output, require_packages, root, text};
use xtask::tools::npm_install;

use crate::console::{EXAMPLES, HOSTILE_NAMES, write_examples};

/// The npm packages for browser automation and accessibility checks.
const NPM_PACKAGES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.2"];
const BROWSERS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
/// A shell script that runs a node on its own tmpfs, and fills that file system after two seconds until only
/// 28 MB are free.
const FULL_DISK_SCRIPT: &str = "mkdir -p \"$0/small\" && mount -t tmpfs -o size=256m none \"$0/small\" && \
    cp -a \"$0/data/.\" \"$0/small\" || exit; \
    (sleep 2; free=$(df --output=avail --block-size=1 \"$0/small\" | tail -1); \
     head -c $((free - 28000000)) /dev/zero > \"$0/small/filler\") & \
    exec \"$1\" node --config \"$0/gramme.toml\" --set data_dir=small";

struct Browser {
    program: String,
    /// The directory of the script, its packages and the screenshots.
    directory: PathBuf,
}

impl Browser {
    fn install() -> anyhow::Result<Self> {
        let find = || BROWSERS.iter().find_map(|name| output("which", &[name]).ok());
        require_packages("Chromium", &["chromium"], || find().is_some())?;
        let program = find().context("Chromium was not found")?;
        let directory = root().join("target/browser");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("look.mjs"), include_str!("look.mjs"))?;
        npm_install(
            &directory,
            &[&["--no-save", "--no-package-lock", "--no-audit"], &NPM_PACKAGES[..]].concat(),
        )?;
        Ok(Self { program, directory })
    }

    /// Opens `url`, performs the steps that `look.mjs` describes, and saves screenshots once `expected` appears.
    fn check(&self, name: &str, url: &str, steps: &[&str], expected: &str) -> anyhow::Result<()> {
        let script = self.directory.join("look.mjs");
        let picture = self.directory.join(name);
        let args = [text(&script)?, self.program.trim(), url, text(&picture)?, expected];
        output("node", &[&args[..], steps].concat()).with_context(|| name.to_owned())?;
        println!("{name}: {}-*.png", picture.display());
        Ok(())
    }
}

#[test]
#[ignore = "run by `cargo xtask browser`"]
fn console_shows_each_page_and_state_accessibly() -> anyhow::Result<()> {
    // Each of the nearly 40 checks starts a browser, and takes half a minute on a busy machine.
    supervise!(Duration::from_mins(30));
    output("unshare", &["--map-root-user", "--mount", "true"])
        .context("this test needs user namespaces to fill a disk; enable them, or run it as root")?;
    let browser = Browser::install()?;
    check_healthy_cluster(&browser)?;
    check_changes_and_failures(&browser)
}

/// Checks each page of a cluster under load. The overview is the screenshot in the README.
fn check_healthy_cluster(browser: &Browser) -> anyhow::Result<()> {
    let mut cluster = TestCluster::builder(3).plaintext().setting("slow_log_threshold_ms", 0).start()?;
    write_examples(&cluster)?;
    cluster.run(&["index", "create", "--type", "redis", "0", "by-town", "--field", "town"])?;
    let clients =
        (0..3).map(|at| RawClient::connect(cluster.redis(at))).collect::<anyhow::Result<Vec<_>>>()?;
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let loads: Vec<_> =
            clients.into_iter().map(|client| scope.spawn(move || load(client, is_done))).collect();
        let checked = check_pages(browser, &cluster.http(0));
        is_done.store(true, Ordering::Relaxed);
        loads.into_iter().try_for_each(|load| load.join().expect("the load does not panic")).and(checked)
    })?;

    // The script's requests must work although the page's address has a password.
    let secret = cluster.admin(0, &["user", "add", "ada", "--role", "admin"])?;
    cluster.set_secret(&secret);
    cluster.admin(0, &["user", "add", "web", "--role", "read", "--bucket", "<img src=x>*", "--ttl", "1h"])?;
    let url = |path: &str| format!("http://ada:{secret}@{}{path}", cluster.address(0));
    browser.check("users", &url("/console/users"), &[], "<img src=x>*")?;
    browser.check("offline", &url("/"), &["offline"], "this node is not responding")?;
    cluster.http(0).stage(&[Change::SetReplicas { n: 2 }])?.assert_status(200)?;
    browser.check("discarded", &url("/console/nodes"), &["Abort"], "The plan was aborted")
}

/// Reads and writes keys with hostile names, which therefore appear in the slow log.
fn load(mut client: RawClient, is_done: &AtomicBool) -> anyhow::Result<()> {
    while !is_done.load(Ordering::Relaxed) {
        for name in HOSTILE_NAMES {
            client.call(&[b"SET".to_vec(), name.to_vec(), name.to_vec()])?;
            for _ in 0..3 {
                client.call(&[b"GET".to_vec(), name.to_vec()])?;
            }
        }
        // The browser needs most of the CPU.
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn check_pages(browser: &Browser, node: &HttpClient) -> anyhow::Result<()> {
    let home = node.address("/");
    let data = node.address("/console/data");
    browser.check("data", &home, &["Data"], "Redis databases")?;
    browser.check("keys", &data, &["0", "Prefix=item:", "Filter", "Next page"], "First page")?;
    let search = ["unfinished", "0", "Prefix=item:", "Filter"];
    browser.check("continued", &data, &[&search[..], &["count:230"]].concat(), "Searched all keys")?;
    browser.check(
        "stopped",
        &data,
        &[&search[..1], &["stall"], &search[1..], &["Stop"]].concat(),
        "The search has stopped",
    )?;
    browser.check("hostile-buckets", &data, &["lww"], "<script>alert(1)</script>")?;
    // A browser would run the first name, resolve the second in a path, and change the third in a form.
    for (at, name) in ["<script>alert(1)</script>", "..", r"\x0d\x0a\x00\x1b[2J\xff"].into_iter().enumerate()
    {
        let steps = ["lww", name, "Filter", name];
        browser.check(&format!("hostile-key-{at}"), &data, &steps, "text/html")?;
    }
    for (key, expected) in EXAMPLES {
        let name = format!("key-{}", key.replace('/', "-"));
        browser.check(&name, &data, &[&format!("Find a key={key}"), "Find"], expected)?;
    }
    browser.check("index", &data, &["0", "by-town", "town equals=Oslo", "Query"], "Oslo")?;
    browser.check("slow-requests", &home, &["Slow requests"], "0/<script>alert(1)</script>")?;
    browser.check("slow-key", &home, &["Slow requests", "0/<script>alert(1)</script>"], "Replicas")?;
    browser.check("nodes", &home, &["Nodes"], "free disk")?;
    let steps = ["focus:.wide", "replaced:.health", "replaced:.strip"];
    browser.check("paused", &home, &steps, "Updates are paused")?;
    browser.check("selected", &home, &["select:main", "replaced:.health"], "Updates are paused")?;
    // This comes last, so that the charts have several measurements.
    browser.check("overview", &home, &[], "Peak of")
}

fn check_changes_and_failures(browser: &Browser) -> anyhow::Result<()> {
    let mut nodes = TestCluster::builder(4).plaintext().start()?;
    let first = nodes.http(0);
    let home = first.address("/");
    let plan = first.address("/console/nodes");
    first.put("/buckets/fruit/keys/apple", &[], b"red")?.assert_status(204)?;

    nodes.kill(3)?;
    nodes.restart_with_environment(3, gramme(), &[], &[("GRAMME_HTTP_TLS", "true")])?;
    wait_for("the node accepts connections", || TcpStream::connect(nodes.address(3)).is_ok())?;
    browser.check("tls", &format!("https://{}/", nodes.address(3)), &[], "✓ Healthy")?;

    // Pause transfers so that the console shows partitions in transfer.
    first.send("POST", "/admin/transfers", JSON, br#"{"paused": true}"#)?.assert_status(200)?;
    first.stage(&[Change::SetWeight { node: nodes.node_id(1)?, weight: 50 }])?.assert_status(200)?;
    browser.check("committed", &home, &["Review the plan", "Commit"], "The plan was committed")?;
    browser.check("progress", &plan, &[], "partitions are waiting")?;
    browser.check("transferring", &home, &[], "are being transferred to other nodes")?;
    first.send("POST", "/admin/transfers", JSON, br#"{"paused": false}"#)?.assert_status(200)?;

    let force_remove = [Change::ForceRemove { node: nodes.node_id(2)? }];
    nodes.kill(1)?;
    let _full = ChildGuard(
        Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", FULL_DISK_SCRIPT])
            .arg(nodes.node_dir(1))
            .arg(gramme())
            .spawn()?,
    );
    browser.check("full-disk", &home, &[], "low on disk space")?;
    nodes.kill(2)?;
    browser.check("dead-node", &home, &[], "cannot reach")?;

    wait_for("the force-removal is staged", || {
        first.stage(&force_remove).is_ok_and(|staged| staged.status == 200)
    })?;
    browser.check("not-confirmed", &plan, &["To commit it=yes", "Commit"], "nothing was committed")?;
    browser.check("confirmed", &plan, &["To commit it=force-remove n3", "Commit"], "The plan was committed")
}
