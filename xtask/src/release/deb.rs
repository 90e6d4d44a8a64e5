//! Builds the package for Debian and Ubuntu with cargo-deb. `xtask/package/debian/manifest.toml` lists its files.

use std::fs;
use std::path::Path;

use anyhow::Context;
use serde_json::json;

use super::files::{VERSION, copy, template};
use super::{Release, Target};
use crate::run::output;
use crate::tools::{self, Tool};

pub(super) const CARGO_DEB: Tool = Tool::Cargo { program: "cargo-deb", version: "3.8.0", features: "" };

/// Returns the Git user of this checkout, as the default for the package's maintainer.
pub(super) fn git_user() -> anyhow::Result<String> {
    let setting = |name: &str| {
        output("git", &["config", name])
            .context("the Debian package needs a maintainer; pass --maintainer 'NAME <ADDRESS>'")
    };
    Ok(format!("{} <{}>", setting("user.name")?.trim(), setting("user.email")?.trim()))
}

/// Builds the target's package from `files`, which holds the contents of its archive.
pub(super) fn make(release: &Release, target: Target, files: &Path, maintainer: &str) -> anyhow::Result<()> {
    let project = release.work.join(format!("deb-{}", target.triple()));
    copy(files, &project.join("files"))?;
    copy(&template(""), &project.join("package"))?;
    // A JSON string is also a TOML string.
    let homepage = release.homepage.as_ref().map(|url| format!("homepage = {}", json!(url)));
    let manifest = fs::read_to_string(template("debian/manifest.toml"))?
        .replace("@VERSION@", VERSION)
        .replace("@HOMEPAGE@", &homepage.unwrap_or_default());
    fs::write(project.join("Cargo.toml"), manifest)?;
    // In a Debian version, `~` marks a pre-release.
    let version = format!("{}-1", VERSION.replacen('-', "~", 1));
    let date = output("git", &["log", "-1", "--format=%cD"])?;
    let changelog = format!(
        "gramme ({version}) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- {maintainer}  {date}"
    );
    fs::write(project.join("changelog"), changelog)?;
    let mut command = CARGO_DEB.command()?;
    command.current_dir(&project).env("CARGO_TARGET_DIR", project.join("target"));
    command.env("SOURCE_DATE_EPOCH", output("git", &["log", "-1", "--format=%ct"])?.trim());
    command.args(["--no-build", "--no-strip", "--target", target.triple()]);
    command.args(["--maintainer", maintainer, "--deb-version", &version]);
    tools::run(command.arg("--output").arg(release.artifacts.join(target.deb_name())))
}
