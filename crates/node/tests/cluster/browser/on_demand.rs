//! `cargo xtask browser`: tests the web console in Chromium while the cluster is healthy, transferring data
//! and failing.
//!
//! It needs Chromium, Node.js with npm, and access to the npm registry, so it does not run with the other
//! tests.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use anyhow::Context;
use gramme_testkit::http::JSON;
use gramme_testkit::programs::gramme;
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::json;
use xtask::run::{ChildGuard, output, root, text};

/// The npm packages for browser automation and accessibility checks.
const NPM_PACKAGES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.1"];
const BROWSERS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
/// A shell script that runs a node on its own tmpfs, and fills that file system after two seconds until only
/// 28 MB are free.
const FULL_DISK_SCRIPT: &str = "mkdir -p \"$0/small\" && mount -t tmpfs -o size=256m none \"$0/small\" && \
    cp -a \"$0/data/.\" \"$0/small\" || exit; \
    (sleep 2; free=$(df --output=avail --block-size=1 \"$0/small\" | tail -1); \
     head -c $((free - 28000000)) /dev/zero > \"$0/small/filler\") & \
    exec \"$1\" node --config \"$0/gramme.toml\" --set data_dir=small";

#[test]
fn console_shows_each_state_accessibly() -> anyhow::Result<()> {
    supervise!();
    let browser = BROWSERS.iter().find_map(|name| output("which", &[name]).ok());
    let browser =
        browser.context("Chromium was not found; install it, for example from the chromium package")?;
    let here = root().join("target/browser");
    fs::create_dir_all(&here)?;
    fs::write(here.join("look.mjs"), include_str!("look.mjs"))?;
    let install = ["install", "--no-save", "--no-package-lock", "--no-audit", "--prefix", text(&here)?];
    output("npm", &[&install[..], &NPM_PACKAGES].concat())?;

    let mut nodes = TestCluster::builder(4).plaintext().start()?;
    let first = nodes.http(0);
    first.put("/buckets/fruit/keys/apple", &[], b"red")?.assert_status(204)?;
    let check_page = |name: &str, url: &str, expected: &str, button: &[&str]| -> anyhow::Result<()> {
        let (script, picture) = (here.join("look.mjs"), here.join(name));
        output(
            "node",
            &[&[text(&script)?, browser.trim(), url, text(&picture)?, expected], button].concat(),
        )?;
        println!("{name}: {}-*.png", picture.display());
        Ok(())
    };
    check_page("healthy", &first.address("/?key=fruit/apple"), "✓ Healthy", &[])?;

    nodes.kill(3)?;
    nodes.restart_with_environment(3, gramme(), &[], &[("GRAMME_HTTP_TLS", "true")])?;
    wait_for("the node accepts connections", || TcpStream::connect(nodes.address(3)).is_ok())?;
    check_page("tls", &format!("https://{}/", nodes.address(3)), "✓ Healthy", &[])?;

    // Pause transfers so that the console shows partitions in transfer.
    first.send("POST", "/admin/transfers", JSON, br#"{"paused": true}"#)?.assert_status(200)?;
    let node = first.get("/admin/status")?.json()?["nodes"][1]["id"].clone();
    let change = json!({ "changes": [{ "set_weight": { "node": node, "weight": 50 } }] }).to_string();
    first.send("POST", "/admin/plan", JSON, change.as_bytes())?.assert_status(200)?;
    check_page("transferring", &first.address("/"), "are being transferred to other nodes", &["Commit"])?;
    first.send("POST", "/admin/transfers", JSON, br#"{"paused": false}"#)?.assert_status(200)?;

    nodes.kill(1)?;
    let _full = ChildGuard(
        Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", FULL_DISK_SCRIPT])
            .arg(nodes.node_dir(1))
            .arg(gramme())
            .spawn()?,
    );
    check_page("full-disk", &first.address("/"), "low on disk space", &[])?;
    nodes.kill(2)?;
    check_page("dead-node", &first.address("/"), "cannot reach", &[])
}
