//! Runs the examples in the documentation pages that use third-party Redis clients and web frameworks, and
//! the programs in `xtask/applications`, which test third-party locks and rate limiters.
//!
//! These dependencies come from PyPI, npm and Debian, so this test is not required for every change.

use anyhow::ensure;

use super::dev::DevCluster;
use super::operations::run_page_text;
use super::programs::Programs;
use crate::run::{output, require_packages, root, succeeds, text};

/// The tested versions of the Node.js libraries. `docs/redis-clients.md` lists them.
const NPM_PACKAGES: [&str; 8] = [
    "connect-redis@9.0.0",
    "express@5.3.0",
    "express-rate-limit@8.7.6",
    "express-session@1.19.0",
    "ioredis@6.2.0",
    "rate-limit-redis@6.0.1",
    "rate-limiter-flexible@11.7.1",
    "redis@6.4.0",
];

pub(super) fn run(programs: &Programs) -> anyhow::Result<()> {
    let packages = root().join("target/recipes");
    let (bin, at) = (packages.join("bin"), text(&packages)?);
    output("python3", &["-m", "venv", at])?;
    output(
        text(&bin.join("pip"))?,
        &[
            "install",
            "--requirement",
            "xtask/applications/requirements.txt",
            "requests",
            "openapi-python-client",
        ],
    )?;
    output("npm", &[&["install", "--save-exact", "--prefix", at], &NPM_PACKAGES[..]].concat())?;
    output(
        "npm",
        &["install", "--prefix", at, "openapi-typescript", "openapi-fetch", "typescript@5", "@types/node@20"],
    )?;
    libraries(programs, at)?;
    super::redis::sentinel::clients(programs, at)?;
    socket_io(programs, at)?;
    super::redis::strict_lock::run(programs, &bin.join("python"))?;
    generated_clients(programs, at)?;
    let path =
        format!("{}:{}:{}", text(&bin)?, text(&programs.gramme.with_file_name(""))?, std::env::var("PATH")?);
    let variables = [
        ("PATH", path),
        ("NODE_PATH", format!("{at}/node_modules")),
        ("PYTHONDONTWRITEBYTECODE", "1".to_owned()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    for page in ["docs/redis-clients.md", "docs/recipes.md", "docs/network-partition-tutorial.md"] {
        run_page_text(programs, &std::fs::read_to_string(root().join(page))?, variables.to_vec())?;
        println!("the examples in {page} passed");
    }
    shop_in_rust(programs, at)
}

/// Runs unmodified locks and rate limiters with clients at three nodes. `expected.txt` is the output of the same
/// programs with Redis 7.0.15.
fn libraries(programs: &Programs, packages: &str) -> anyhow::Result<()> {
    const SCRIPT: &str = r#"cd xtask/applications
        "$0/bin/python" libraries.py "$@"; NODE_PATH="$0/node_modules" node libraries.js "$@"; php libraries.php "$@""#;
    require_packages("Laravel and phpredis", &["php-cli", "php-redis", "php-laravel-framework"], || {
        succeeds("php", &["-r", "require 'Illuminate/autoload.php'; new Redis;"])
    })?;
    let dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    let printed = output("sh", &["-ec", SCRIPT, packages, dev.redis(0), dev.redis(1), dev.redis(2)])?;
    let expected = include_str!("../../applications/expected.txt");
    ensure!(printed == expected, "the libraries printed:\n{printed}\nwith Redis, they print:\n{expected}");
    println!("third-party locks and rate limiters have the same results as with Redis");
    Ok(())
}

/// Runs three Socket.IO servers whose Redis adapters are connected to different nodes.
fn socket_io(programs: &Programs, packages: &str) -> anyhow::Result<()> {
    const PACKAGES: [&str; 3] =
        ["@socket.io/redis-adapter@8.3.0", "socket.io@4.8.4", "socket.io-client@4.8.4"];
    const SCRIPT: &str = r#"NODE_PATH="$0/node_modules" node xtask/applications/socketio.js "$@""#;
    output("npm", &[&["install", "--save-exact", "--prefix", packages], &PACKAGES[..]].concat())?;
    let dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    dev.wait_until_ready()?;
    let printed = output("sh", &["-ec", SCRIPT, packages, dev.redis(0), dev.redis(1), dev.redis(2)])?;
    println!("{}", printed.trim_end());
    Ok(())
}

/// Runs the network partition tutorial with the Rust implementation of the shop instead of the Python one.
fn shop_in_rust(programs: &Programs, packages: &str) -> anyhow::Result<()> {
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
    run_page_text(programs, &page, Vec::new())?;
    println!("the tutorial passed with the Rust shop");
    Ok(())
}

/// Generates Python and TypeScript clients from `/openapi.yaml`, and tests put, merge, get, delete and range
/// queries with each.
fn generated_clients(programs: &Programs, packages: &str) -> anyhow::Result<()> {
    const SCRIPT: &str = r#"cp examples/recipes/generated.* "$0"; cd "$0"; PATH="$0/bin:$0/node_modules/.bin:$PATH"
        openapi-python-client generate --url $1/openapi.yaml --meta none --overwrite --fail-on-warning >&2
        openapi-typescript $1/openapi.yaml -o gramme.d.ts >&2
        tsc --strict --skipLibCheck --module nodenext generated.mts >&2
        python generated.py $1; node generated.mjs $1"#;
    let dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    let url = format!("http://{}", dev.node(0)["http"].as_str().unwrap_or_default());
    let printed = output("sh", &["-ec", SCRIPT, packages, &url])?;
    ensure!(printed == "ink,pen\nnot-found\nsecond first\n".repeat(2), "{printed}");
    println!("generated clients for Python and TypeScript work");
    Ok(())
}
