//! Builds the package for Debian and Ubuntu, with a systemd unit, shell completions and man pages.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{VERSION, architecture, put, put_program};
use crate::run::{output, root, text};

/// Builds a `.deb` package of the `gramme` binary in the directory `into`, and returns its path. Requires
/// `dpkg-deb`.
pub(crate) fn make(gramme: &Path, into: &Path) -> anyhow::Result<PathBuf> {
    let tree = into.join("tree");
    // Remove the output of the previous run.
    let _ = fs::remove_dir_all(&tree);
    let (program, put) = (text(gramme)?, |at: &str, text: &[u8], mode| put(&tree.join(at), text, mode));
    put_program(gramme, &tree.join("usr/bin/gramme"))?;
    put("usr/lib/systemd/system/gramme.service", include_bytes!("../../package/gramme.service"), 0o644)?;
    for (shell, at) in [
        ("bash", "usr/share/bash-completion/completions/gramme"),
        ("zsh", "usr/share/zsh/vendor-completions/_gramme"),
        ("fish", "usr/share/fish/vendor_completions.d/gramme.fish"),
    ] {
        put(at, output(program, &["completions", shell])?.as_bytes(), 0o644)?;
    }
    let man = tree.join("usr/share/man/man1");
    fs::create_dir_all(&man)?;
    output(program, &["man", text(&man)?])?;
    for name in ["README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE"] {
        put(&format!("usr/share/doc/gramme/{name}"), &fs::read(root().join(name))?, 0o644)?;
    }
    put("usr/share/doc/gramme/alerts.yaml", include_bytes!("../../package/alerts.yaml"), 0o644)?;
    put("usr/share/doc/gramme/dashboard.json", include_bytes!("../../package/dashboard.json"), 0o644)?;
    let control = include_str!("../../package/control").replace("VERSION", VERSION);
    let maintainer = std::env::var("DEB_MAINTAINER").unwrap_or_else(|_| "The Gramme developers".to_owned());
    let control = control.replace("MAINTAINER", &maintainer);
    put("DEBIAN/control", control.replace("ARCHITECTURE", architecture()).as_bytes(), 0o644)?;
    put("DEBIAN/postinst", include_bytes!("../../package/postinst"), 0o755)?;
    let package = into.join(format!("gramme_{VERSION}_{}.deb", architecture()));
    output("dpkg-deb", &["--build", "--root-owner-group", "-Zgzip", text(&tree)?, text(&package)?])?;
    Ok(package)
}
