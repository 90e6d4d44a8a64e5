//! Writes the third-party notices and the software bill of materials (SBOM).
//!
//! cargo-about and maturin know only about crates. This module adds the C and C++ libraries that crates bundle
//! or that Zig links.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use super::Target;
use super::files::template;
use super::wheel::MATURIN;
use crate::run::{output, root, text};
use crate::tools::{self, Tool};

const CARGO_ABOUT: Tool = Tool::Cargo { program: "cargo-about", version: "0.9.3", features: "cli" };
const LLVM_LICENSE: &str = "Apache-2.0 WITH LLVM-exception";

/// The C and C++ libraries in the binary: name, SPDX license, the package with the source, and the license file
/// in that package. The package is a crate or [`ZIG`].
const LIBRARIES: [(&str, &str, &str, &str); 7] = [
    ("Luau", "MIT", "luau0-src", "LICENSE"),
    ("mimalloc", "MIT", "libmimalloc-sys", "c_src/mimalloc/v3/LICENSE"),
    ("musl", "MIT", ZIG, "lib/libc/musl/COPYRIGHT"),
    ("libc++", LLVM_LICENSE, ZIG, "lib/libcxx/LICENSE.TXT"),
    ("libc++abi", LLVM_LICENSE, ZIG, "lib/libcxxabi/LICENSE.TXT"),
    ("libunwind", LLVM_LICENSE, ZIG, "lib/libunwind/LICENSE.TXT"),
    ("Zig runtime", "MIT", ZIG, "LICENSE"),
];
/// The Python package of the Zig toolchain. On macOS, the system provides the libraries that it has.
const ZIG: &str = "ziglang";

/// A C or C++ library in the binary.
pub(super) struct Library {
    name: &'static str,
    license: &'static str,
    package: &'static str,
    package_version: String,
    license_file: PathBuf,
}

/// Locates the sources of the C and C++ libraries.
pub(super) fn libraries() -> anyhow::Result<Vec<Library>> {
    MATURIN.install()?;
    let script = "import importlib.metadata as m, ziglang; print(m.version('ziglang'), ziglang.__path__[0])";
    let zig = output(text(&tools::python()?)?, &["-c", script])?;
    let zig = zig.trim().split_once(' ').map(|(version, directory)| (version, Path::new(directory)));
    let metadata: Value =
        serde_json::from_str(&output("cargo", &["metadata", "--locked", "--format-version", "1"])?)?;
    let find_crate = |name: &str| {
        let package = metadata["packages"].as_array()?.iter().find(|package| package["name"] == name)?;
        Some((package["version"].as_str()?, Path::new(package["manifest_path"].as_str()?).parent()?))
    };
    let mut libraries = Vec::new();
    for (name, license, package, file) in LIBRARIES {
        let found = if package == ZIG { zig } else { find_crate(package) };
        let (version, directory) = found.with_context(|| format!("cannot find {name} in {package}"))?;
        let (package_version, license_file) = (version.to_owned(), directory.join(file));
        libraries.push(Library { name, license, package, package_version, license_file });
    }
    Ok(libraries)
}

/// Writes the licenses of all third-party code in the binaries of `targets` to the file `to`.
pub(super) fn write_notices(targets: &[Target], libraries: &[Library], to: &Path) -> anyhow::Result<()> {
    let mut about = CARGO_ABOUT.command()?;
    about.args(["generate", "--locked", "--fail", "--manifest-path", "crates/node/Cargo.toml"]);
    about.args(targets.iter().flat_map(|target| ["--target", target.triple()]));
    about.arg("--config").arg(template("about.toml")).arg("--output-file").arg(to).arg(template("about.hbs"));
    tools::run(&mut about)?;
    let mut notices = fs::read_to_string(to)?;
    for Library { name, license_file, .. } in libraries {
        let license = fs::read_to_string(license_file)
            .with_context(|| format!("cannot read the license of {name}, {}", license_file.display()))?;
        notices += &format!("\n{:=<80}\n{name}\n\n{license}", "");
    }
    Ok(fs::write(to, notices)?)
}

/// Returns the CycloneDX SBOM in the file `of_crates`, extended by the target's C and C++ libraries.
pub(super) fn sbom(of_crates: &Path, target: Target, libraries: &[Library]) -> anyhow::Result<String> {
    // References to workspace crates contain the path of the checkout.
    let mut sbom: Value = serde_json::from_str(
        &fs::read_to_string(of_crates)?.replace(&format!("file://{}", text(&root())?), "file://."),
    )?;
    let components = sbom["components"].as_array_mut().context("the SBOM has no components")?;
    for library in libraries.iter().filter(|library| target.is_linux() || library.package != ZIG) {
        components.push(json!({
            "type": "library",
            "bom-ref": library.name,
            "name": library.name,
            "description": format!("The copy in {} {}", library.package, library.package_version),
            "licenses": [{ "expression": library.license }],
        }));
    }
    Ok(format!("{sbom:#}\n"))
}
