//! `cargo xtask package`: builds the Debian package, the container image with its Compose file, and the Helm
//! chart.

pub(crate) mod deb;
mod files;
pub(crate) mod image;

use std::fs;
use std::path::{Path, PathBuf};

use files::{VERSION, put};

use crate::run::{build, cargo, output, root, text};

pub(crate) fn run() -> anyhow::Result<()> {
    let into = root().join("target/package");
    fs::create_dir_all(&into)?;
    let gramme = ["rustc", "--locked", "--profile", "dist", "--package", "gramme-node", "--bin", "gramme"];
    // Link statically, because the image contains no shared libraries.
    cargo(&[&gramme[..], &["--", "-C", "target-feature=+crt-static"]].concat())?;
    let image = image::make(&root().join("target/dist/gramme"), &into)?;
    let dynamic = build("gramme-node", &["--bin", "gramme"], true)?;
    let made = [deb::make(&dynamic, &into)?, image, chart(&into)?, compose(&into)?];
    made.iter().for_each(|made| println!("{}", made.display()));
    Ok(())
}

/// Builds the Helm chart archive and returns its path.
fn chart(into: &Path) -> anyhow::Result<PathBuf> {
    let tree = into.join("chart");
    // Remove the output of the previous run.
    let _ = fs::remove_dir_all(&tree);
    let files: [(&str, &str); 6] = [
        ("Chart.yaml", include_str!("../../package/chart/Chart.yaml")),
        ("values.yaml", include_str!("../../package/chart/values.yaml")),
        ("templates/nodes.yaml", include_str!("../../package/chart/templates/nodes.yaml")),
        ("templates/services.yaml", include_str!("../../package/chart/templates/services.yaml")),
        ("templates/budget.yaml", include_str!("../../package/chart/templates/budget.yaml")),
        ("templates/NOTES.txt", include_str!("../../package/chart/templates/NOTES.txt")),
    ];
    for (name, text) in files {
        put(&tree.join("gramme").join(name), text.replace("VERSION", VERSION).as_bytes(), 0o644)?;
    }
    let archive = into.join(format!("gramme-{VERSION}.tgz"));
    output("tar", &["--create", "--gzip", "--file", text(&archive)?, "--directory", text(&tree)?, "gramme"])?;
    Ok(archive)
}

fn compose(into: &Path) -> anyhow::Result<PathBuf> {
    let file = into.join("compose.yaml");
    put(&file, include_str!("../../package/compose.yaml").replace("VERSION", VERSION).as_bytes(), 0o644)?;
    Ok(file)
}
