//! Packages the crates and checks that the first example in each README compiles outside the workspace,
//! against the `.crate` archives.

use std::fs;

use anyhow::{Context, ensure};

use crate::run::{cargo, output, root, target, text};

const UNPUBLISHED: [&str; 5] =
    ["xtask", "gramme-benchmarks", "gramme-examples", "gramme-sim", "gramme-testkit"];

pub(crate) fn run() -> anyhow::Result<()> {
    let mut all = vec!["package", "--workspace"];
    all.extend(UNPUBLISHED.into_iter().flat_map(|name| ["--exclude", name]));
    cargo(&[&all[..], &["--locked", "--quiet", "--no-verify", "--allow-dirty"]].concat())?;
    let outside = tempfile::tempdir()?;
    let outside = outside.path();
    let version = env!("CARGO_PKG_VERSION");
    let mut used = String::new();
    let mut patches = String::new();
    fs::create_dir_all(outside.join("src/bin"))?;
    for entry in fs::read_dir(root().join("crates"))? {
        let name = format!("gramme-{}", entry?.file_name().display());
        if UNPUBLISHED.contains(&name.as_str()) {
            continue;
        }
        let archive = target().join(format!("package/{name}-{version}.crate"));
        // Archives have fixed modification times, with which cargo would reuse the builds of older sources.
        output("tar", &["-xmzf", text(&archive)?, "-C", text(outside)?])?;
        let unpacked = outside.join(format!("{name}-{version}"));
        for license in ["LICENSE-MIT", "LICENSE-APACHE"] {
            ensure!(
                fs::read(unpacked.join(license)).ok() == Some(fs::read(root().join(license))?),
                "the archive of {name} does not contain {license}"
            );
        }
        ensure!(!unpacked.join("tests/corpus").exists(), "the archive of {name} contains its fuzz corpus");
        let page = fs::read_to_string(unpacked.join("README.md"))
            .with_context(|| format!("{name} has no README.md"))?;
        patches += &format!("{name} = {{ path = \"{name}-{version}\" }}\n");
        if let Some(example) = first_example(&page) {
            fs::write(outside.join(format!("src/bin/{name}.rs")), example)?;
            used += &format!("{name} = \"{version}\"\n");
        }
    }
    let manifest = outside.join("Cargo.toml");
    let head = "[package]\nname = \"stranger\"\nedition = \"2024\"\n[dependencies]\n";
    // Use the workspace's build profile so that proc macros are not recompiled.
    let profile = "[profile.dev]\ndebug = false\n\
                   [profile.dev.package.\"*\"]\ndebug-assertions = false\noverflow-checks = false\n";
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

/// Returns the first Rust example in a README as a complete program, wrapped in `main` if needed, as rustdoc
/// does.
fn first_example(page: &str) -> Option<String> {
    let lines = page.lines().skip_while(|line| !line.starts_with("```rust")).skip(1);
    let lines = lines.take_while(|line| *line != "```").map(|line| line.strip_prefix("# ").unwrap_or(line));
    let code = Some(lines.collect::<Vec<_>>().join("\n")).filter(|code| !code.is_empty())?;
    Some(if code.contains("fn main") { code } else { format!("fn main() {{ let _ = || {{\n{code}\n}}; }}") })
}
