//! Packs the crates, and uses the archives as a stranger would: the first example of each page must compile outside the workspace.

use std::fs;

use anyhow::{Context, ensure};

use crate::run::{cargo, output, root, target, text};

pub(crate) fn run() -> anyhow::Result<()> {
    let all = ["package", "--workspace", "--exclude", "xtask", "--exclude", "gramme-examples"];
    cargo(&[&all[..], &["--locked", "--quiet", "--no-verify", "--allow-dirty"]].concat())?;
    let outside = tempfile::tempdir()?;
    let (outside, version) = (outside.path(), env!("CARGO_PKG_VERSION"));
    let (mut used, mut patches) = (String::new(), String::new());
    fs::create_dir_all(outside.join("src/bin"))?;
    for entry in fs::read_dir(root().join("crates"))? {
        let name = format!("gramme-{}", entry?.file_name().display());
        let archive = target().join(format!("package/{name}-{version}.crate"));
        output("tar", &["-xzf", text(&archive)?, "-C", text(outside)?])?;
        let unpacked = outside.join(format!("{name}-{version}"));
        for license in ["LICENSE-MIT", "LICENSE-APACHE"] {
            ensure!(
                fs::read(unpacked.join(license)).ok() == Some(fs::read(root().join(license))?),
                "{name} lacks {license}"
            );
        }
        ensure!(!unpacked.join("tests/corpus").exists(), "{name} is packed with its corpus");
        let page =
            fs::read_to_string(unpacked.join("README.md")).with_context(|| format!("{name} has no page"))?;
        patches += &format!("{name} = {{ path = \"{name}-{version}\" }}\n");
        if let Some(example) = first_example(&page) {
            fs::write(outside.join(format!("src/bin/{name}.rs")), example)?;
            used += &format!("{name} = \"{version}\"\n");
        }
    }
    let manifest = outside.join("Cargo.toml");
    let head = "[package]\nname = \"stranger\"\nedition = \"2024\"\n[dependencies]\n";
    // As in the workspace, so that macros are not compiled again.
    let profile = "[profile.dev.build-override]\noverflow-checks = false\n";
    let others = "tokio = { version = \"1\", features = [\"rt-multi-thread\"] }\ntempfile = \"3\"\n\
                  redis = { version = \"1\", default-features = false }\n";
    fs::write(&manifest, format!("{head}{others}{used}[patch.crates-io]\n{patches}{profile}"))?;
    fs::copy(root().join("Cargo.lock"), outside.join("Cargo.lock"))?;
    cargo(&[
        "check",
        "--quiet",
        "--keep-going",
        "--manifest-path",
        text(&manifest)?,
        "--target-dir",
        text(&target())?,
    ])
}

/// As a program, the way rustdoc makes one.
fn first_example(page: &str) -> Option<String> {
    let lines = page.lines().skip_while(|line| !line.starts_with("```rust")).skip(1);
    let lines = lines.take_while(|line| *line != "```").map(|line| line.strip_prefix("# ").unwrap_or(line));
    let code = Some(lines.collect::<Vec<_>>().join("\n")).filter(|code| !code.is_empty())?;
    Some(if code.contains("fn main") { code } else { format!("fn main() {{ let _ = || {{\n{code}\n}}; }}") })
}
