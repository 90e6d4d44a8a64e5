//! Runs the examples in the documentation pages that use third-party Redis clients and web frameworks, and
//! the programs in `xtask/applications`, which test third-party locks and rate limiters.
//!
//! These dependencies come from PyPI, npm and Debian, so these tests are not required for every change.

mod failover;

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use gramme_testkit::programs::gramme;
use gramme_testkit::{TestCluster, supervise};
use xtask::run::{output, require_packages, root, succeeds, text};
use xtask::tools::{create_venv, npm_install};

use crate::operations::run_page_text;
use crate::redis::strict_lock;

/// A test may have to install or compile its dependencies first.
const TIMEOUT: Duration = Duration::from_secs(3_600);
/// The tested versions of the Node.js libraries. `docs/redis-clients.md` lists them.
const NPM_PACKAGES: [&str; 11] = [
    "@socket.io/redis-adapter@8.3.0",
    "connect-redis@11.0.0",
    "express@5.3.0",
    "express-rate-limit@8.7.6",
    "express-session@1.19.0",
    "ioredis@6.2.0",
    "rate-limit-redis@6.0.2",
    "rate-limiter-flexible@11.10.0",
    "redis@6.4.0",
    "socket.io@4.8.4",
    "socket.io-client@4.8.4",
];

/// Installs the Python and Node.js libraries that are missing, and returns their directory.
fn install() -> anyhow::Result<String> {
    let packages = root().join("target/recipes");
    create_venv(&packages)?;
    output(
        text(&packages.join("bin/pip"))?,
        &[
            "install",
            "--requirement",
            "xtask/applications/requirements.txt",
            "requests",
            "openapi-python-client",
        ],
    )?;
    npm_install(&packages, &[&["--save-exact"], &NPM_PACKAGES[..]].concat())?;
    npm_install(&packages, &["openapi-typescript", "openapi-fetch", "typescript@5", "@types/node@20"])?;
    Ok(text(&packages)?.to_owned())
}

fn require_php() -> anyhow::Result<()> {
    require_packages("Laravel and phpredis", &["php-cli", "php-redis", "php-laravel-framework"], || {
        succeeds("php", &["-r", "require 'Illuminate/autoload.php'; new Redis;"])
    })
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn redis_py_lock_is_exclusive_under_faults() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    strict_lock::run(&Path::new(&install()?).join("bin/python"))
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn redis_clients_examples_work() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    run_page("docs/redis-clients.md")
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn recipes_examples_work() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    run_page("docs/recipes.md")
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn network_partition_tutorial_examples_work() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    run_page("docs/network-partition-tutorial.md")
}

fn run_page(page: &str) -> anyhow::Result<()> {
    let at = install()?;
    let path = format!("{at}/bin:{}:{}", text(&gramme().with_file_name(""))?, std::env::var("PATH")?);
    let variables = [
        ("PATH", path),
        ("NODE_PATH", format!("{at}/node_modules")),
        ("PYTHONDONTWRITEBYTECODE", "1".to_owned()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    run_page_text(&std::fs::read_to_string(root().join(page))?, variables.to_vec())
}

/// Runs unmodified locks and rate limiters with clients at three nodes. `expected.txt` is the output of the same
/// programs with Redis 7.0.15.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn locks_and_rate_limiters_behave_as_with_redis() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let packages = &install()?;
    const SCRIPT: &str = r#"cd xtask/applications
        "$0/bin/python" libraries.py "$@"; NODE_PATH="$0/node_modules" node libraries.js "$@"; php libraries.php "$@""#;
    require_php()?;
    let dev = TestCluster::builder(3).plaintext().start()?;
    let printed = output(
        "sh",
        &["-ec", SCRIPT, packages, &dev.redis(0).address, &dev.redis(1).address, &dev.redis(2).address],
    )?;
    let expected = include_str!("../../../../../xtask/applications/expected.txt");
    ensure!(printed == expected, "the libraries printed:\n{printed}\nwith Redis, they print:\n{expected}");
    Ok(())
}

/// Runs three Socket.IO servers whose Redis adapters are connected to different nodes.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn socket_io_broadcasts_across_nodes() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let packages = &install()?;
    const SCRIPT: &str = r#"NODE_PATH="$0/node_modules" node xtask/applications/socketio.js "$@""#;
    let dev = TestCluster::builder(3).plaintext().start()?;
    let printed = output(
        "sh",
        &["-ec", SCRIPT, packages, &dev.redis(0).address, &dev.redis(1).address, &dev.redis(2).address],
    )?;
    println!("{}", printed.trim_end());
    Ok(())
}

/// Runs the network partition tutorial with the Rust implementation of the shop instead of the Python one.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn tutorial_works_with_the_rust_shop() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let packages = &install()?;
    output(
        "cargo",
        &["build", "--manifest-path", "examples/recipes/shop-rs/Cargo.toml", "--target-dir", packages],
    )?;
    let page = std::fs::read_to_string(root().join("docs/network-partition-tutorial.md"))?
        .replace("python examples/recipes/shop.py", &format!("'{packages}/debug/shop'"))
        .replace("redis://127.0.0.1:6379", "demo/cluster.json north")
        .replace("redis://127.0.0.1:6381", "demo/cluster.json south")
        // Flask appends a newline to JSON responses, and axum does not.
        .replace("curl -s ", r"curl -s -w '\n' ")
        .replace("/logout", "/logout -w ''");
    run_page_text(&page, Vec::new())?;
    Ok(())
}

/// Generates Python and TypeScript clients from `/openapi.yaml`, and tests put, merge, get, delete and range
/// queries with each.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn generated_clients_work() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let packages = &install()?;
    const SCRIPT: &str = r#"cp examples/recipes/generated.* "$0"; cd "$0"; PATH="$0/bin:$0/node_modules/.bin:$PATH"
        openapi-python-client generate --url $1/openapi.yaml --meta none --overwrite --fail-on-warning >&2
        openapi-typescript $1/openapi.yaml -o gramme.d.ts >&2
        tsc --strict --skipLibCheck --module nodenext generated.mts >&2
        python generated.py $1; node generated.mjs $1"#;
    let dev = TestCluster::builder(3).plaintext().start()?;
    let url = format!("http://{}", dev.address(0));
    let printed = output("sh", &["-ec", SCRIPT, packages, &url])?;
    ensure!(printed == "ink,pen\nnot-found\nsecond first\n".repeat(2), "{printed}");
    Ok(())
}
