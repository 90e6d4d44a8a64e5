//! Types the pages that use other people's Redis clients and web frameworks. These come from PyPI and npm, so this is not among
//! the tests that every change must pass.

use super::operations::type_page_with;
use super::programs::Programs;
use crate::run::{output, root, text};

pub(super) fn run(programs: &Programs) -> anyhow::Result<()> {
    let packages = root().join("target/recipes");
    let (bin, at) = (packages.join("bin"), text(&packages)?);
    output("python3", &["-m", "venv", at])?;
    output(text(&bin.join("pip"))?, &["install", "flask", "flask-session", "django", "redis"])?;
    output("npm", &["install", "--prefix", at, "express", "express-session", "connect-redis", "redis"])?;
    let path =
        format!("{}:{}:{}", text(&bin)?, text(&programs.gramme.with_file_name(""))?, std::env::var("PATH")?);
    let variables = [
        ("PATH", path),
        ("NODE_PATH", format!("{at}/node_modules")),
        ("PYTHONDONTWRITEBYTECODE", "1".to_owned()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    for (page, nodes) in [("docs/redis.md", 3), ("docs/recipes.md", 3), ("docs/sessions.md", 4)] {
        type_page_with(programs, page, nodes, variables.to_vec())?;
        println!("{page} is as it says");
    }
    Ok(())
}
