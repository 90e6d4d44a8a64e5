//! Runs the examples in the documentation pages that use third-party Redis clients and web frameworks.
//!
//! These dependencies come from PyPI and npm, so this test is not required for every change.

use super::dev::DevCluster;
use super::operations::run_page_text;
use super::programs::Programs;
use crate::run::{output, root, text};

pub(super) fn run(programs: &Programs) -> anyhow::Result<()> {
    let packages = root().join("target/recipes");
    let (bin, at) = (packages.join("bin"), text(&packages)?);
    output("python3", &["-m", "venv", at])?;
    output(
        text(&bin.join("pip"))?,
        &["install", "flask", "flask-session", "django", "redis", "requests", "openapi-python-client"],
    )?;
    output("npm", &["install", "--prefix", at, "express", "express-session", "connect-redis", "redis"])?;
    output(
        "npm",
        &["install", "--prefix", at, "openapi-typescript", "openapi-fetch", "typescript@5", "@types/node@20"],
    )?;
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
    anyhow::ensure!(printed == "ink,pen\nnot-found\nsecond first\n".repeat(2), "{printed}");
    println!("generated clients for Python and TypeScript work");
    Ok(())
}
