//! Types the pages that use other people's Redis clients and web frameworks. These come from PyPI and npm, so this is not among
//! the tests that every change must pass.

use super::dev::Dev;
use super::operations::type_page_with;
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
    for page in ["docs/redis.md", "docs/recipes.md", "docs/shop.md"] {
        type_page_with(programs, page, variables.to_vec())?;
        println!("{page} is as it says");
    }
    Ok(())
}

/// Generates clients from `/openapi.yaml`, and has each put, merge, get, delete and page.
fn generated_clients(programs: &Programs, packages: &str) -> anyhow::Result<()> {
    const SCRIPT: &str = r#"cp examples/recipes/generated.* "$0"; cd "$0"; PATH="$0/bin:$0/node_modules/.bin:$PATH"
        openapi-python-client generate --url $1/openapi.yaml --meta none --overwrite --fail-on-warning >&2
        openapi-typescript $1/openapi.yaml -o gramme.d.ts >&2
        tsc --strict --skipLibCheck --module nodenext generated.mts >&2
        python generated.py $1; node generated.mjs $1"#;
    let dev = Dev::found(&programs.gramme, 3)?;
    let url = format!("http://{}", dev.node(0)["http"].as_str().unwrap_or_default());
    let said = output("sh", &["-ec", SCRIPT, packages, &url])?;
    anyhow::ensure!(said == "ink,pen\nnot-found\nsecond first\n".repeat(2), "{said}");
    println!("generated clients for Python and TypeScript work");
    Ok(())
}
