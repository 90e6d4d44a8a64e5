//! Writes the third-party notices and the software bill of materials (SBOM).
//!
//! cargo-about and maturin know only about crates. This module adds the C and C++ libraries that crates bundle
//! or that Zig links.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::Target;
use super::files::template;
use super::wheel::MATURIN;
use crate::run::{output, root, text};
use crate::tools::{self, Tool};

const CARGO_ABOUT: Tool = Tool::Cargo { program: "cargo-about", version: "0.9.3", features: "cli" };

/// The C and C++ libraries in the binary.
const LIBRARIES: [Bundled; 8] = [
    Bundled {
        name: "Luau",
        license: "MIT",
        package: "luau0-src",
        license_file: "LICENSE",
        version: VersionSource::Suffix { after: "+luau", prefix: "0." },
        identifier: ("purl", "pkg:github/luau-lang/luau@VERSION"),
    },
    Bundled {
        name: "mimalloc",
        license: "MIT",
        package: "libmimalloc-sys",
        license_file: "mimalloc/LICENSE",
        version: VersionSource::Macro("mimalloc/include/mimalloc.h", "MI_MALLOC_VERSION"),
        identifier: ("purl", "pkg:github/microsoft/mimalloc@vVERSION"),
    },
    Bundled {
        name: "Zstandard",
        license: "BSD-3-Clause",
        package: "zstd-sys",
        license_file: "zstd/LICENSE",
        version: VersionSource::Suffix { after: "+zstd.", prefix: "" },
        identifier: ("purl", "pkg:github/facebook/zstd@vVERSION"),
    },
    Bundled {
        name: "musl",
        license: "MIT",
        package: ZIG,
        license_file: "lib/libc/musl/COPYRIGHT",
        version: VersionSource::Macro("lib/libc/musl/src/internal/version.h", "VERSION"),
        identifier: ("cpe", "cpe:2.3:a:musl-libc:musl:VERSION:*:*:*:*:*:*:*"),
    },
    Bundled::llvm("libc++", "lib/libcxx/LICENSE.TXT"),
    Bundled::llvm("libc++abi", "lib/libcxxabi/LICENSE.TXT"),
    Bundled::llvm("libunwind", "lib/libunwind/LICENSE.TXT"),
    Bundled {
        name: "Zig runtime",
        license: "MIT",
        package: ZIG,
        license_file: "LICENSE",
        version: VersionSource::Package,
        identifier: ("purl", "pkg:pypi/ziglang@VERSION"),
    },
];
/// The Python package of the Zig toolchain. On macOS, the system provides the libraries that it has.
const ZIG: &str = "ziglang";

/// A C or C++ library whose source is part of a package.
struct Bundled {
    name: &'static str,
    /// The SPDX expression of the license.
    license: &'static str,
    /// A crate or [`ZIG`].
    package: &'static str,
    /// The path of the license in the package.
    license_file: &'static str,
    version: VersionSource,
    /// The SBOM field by which vulnerability scanners identify the library, and its value with a placeholder.
    identifier: (&'static str, &'static str),
}

impl Bundled {
    /// Describes one of Zig's LLVM libraries, which all come from the same release.
    const fn llvm(name: &'static str, license_file: &'static str) -> Self {
        Self {
            name,
            license: "Apache-2.0 WITH LLVM-exception",
            package: ZIG,
            license_file,
            version: VersionSource::Macro("lib/libcxx/include/__config", "_LIBCPP_VERSION"),
            identifier: ("cpe", "cpe:2.3:a:llvm:llvm:VERSION:*:*:*:*:*:*:*"),
        }
    }
}

/// The place where a package records the version of a library that it bundles.
#[derive(Clone, Copy)]
enum VersionSource {
    /// The library has the package's version.
    Package,
    /// The library's version is `prefix` and the part of the package's version that follows `after`.
    Suffix { after: &'static str, prefix: &'static str },
    /// The path of a header in the package, and the name of a macro that it defines.
    Macro(&'static str, &'static str),
}

/// A bundled library as found on this machine.
pub(super) struct Library {
    bundled: Bundled,
    version: String,
    package_version: String,
    /// The directory of the package.
    directory: PathBuf,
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
    for bundled in LIBRARIES {
        let Bundled { name, package, .. } = bundled;
        let found = if package == ZIG { zig } else { find_crate(package) };
        let (package_version, directory) =
            found.with_context(|| format!("cannot find {name} in {package}"))?;
        let version = match bundled.version {
            VersionSource::Package => Some(package_version.to_owned()),
            VersionSource::Suffix { after, prefix } => {
                package_version.split_once(after).map(|(_, number)| format!("{prefix}{number}"))
            }
            VersionSource::Macro(header, macro_name) => {
                let path = directory.join(header);
                let header =
                    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
                version_macro(&header, macro_name)
            }
        };
        let version = version.with_context(|| format!("cannot find the version of {name} in {package}"))?;
        let package_version = package_version.to_owned();
        let directory = directory.to_owned();
        libraries.push(Library { bundled, version, package_version, directory });
    }
    Ok(libraries)
}

/// Returns the version that a C header defines as the macro `name`, either as a string or as a number with two
/// digits each for the minor and the patch version.
fn version_macro(header: &str, name: &str) -> Option<String> {
    let value = header.lines().find_map(|line| {
        let mut words = line.strip_prefix('#')?.split_whitespace();
        if words.next()? == "define" && words.next()? == name { words.next() } else { None }
    })?;
    match value.parse::<u32>() {
        Ok(number) => Some(format!("{}.{}.{}", number / 10_000, number / 100 % 100, number % 100)),
        Err(_) => Some(value.strip_prefix('"')?.strip_suffix('"')?.to_owned()),
    }
}

/// Writes the licenses of all third-party code in the binaries of `targets` to the file `to`.
pub(super) fn write_notices(targets: &[Target], libraries: &[Library], to: &Path) -> anyhow::Result<()> {
    let mut about = CARGO_ABOUT.command()?;
    about.args(["generate", "--locked", "--fail", "--manifest-path", "crates/node/Cargo.toml"]);
    about.args(targets.iter().flat_map(|target| ["--target", target.triple()]));
    about.arg("--config").arg(template("about.toml")).arg("--output-file").arg(to).arg(template("about.hbs"));
    tools::run(&mut about)?;
    let mut notices = fs::read_to_string(to)?;
    for Library { bundled, directory, .. } in libraries {
        let name = bundled.name;
        let license_file = directory.join(bundled.license_file);
        let license = fs::read_to_string(&license_file)
            .with_context(|| format!("cannot read the license of {name}, {}", license_file.display()))?;
        notices += &format!("\n{:=<80}\n{name}\n\n{license}", "");
    }
    Ok(fs::write(to, notices)?)
}

/// Returns the CycloneDX SBOM of the target's binary: the linked crates from the SBOM in the file `of_crates`, the
/// Rust standard library, and the C and C++ libraries.
pub(super) fn sbom(of_crates: &Path, target: Target, libraries: &[Library]) -> anyhow::Result<String> {
    // References to workspace crates contain the path of the checkout.
    let mut sbom: Value = serde_json::from_str(
        &fs::read_to_string(of_crates)?.replace(&format!("file://{}", text(&root())?), "file://."),
    )?;
    // maturin lists what `cargo metadata` reports, which includes procedural macros and disabled optional dependencies.
    let tree = ["tree", "--locked", "--package=gramme-node", "--edges=normal,no-proc-macro", "--prefix=none"];
    let linked = output("cargo", &[&tree[..], &["--color=never", "--target", target.triple()]].concat())?;
    retain_crates(&mut sbom, &linked)?;
    // The only property states that the SBOM covers all targets.
    sbom["metadata"]["properties"] = json!([]);
    let rustc = output("rustc", &["--version"])?;
    let rust = rustc.split(' ').nth(1).context("rustc printed no version")?;
    let mut added = vec![json!({
        "type": "library",
        "bom-ref": "std",
        "name": "Rust standard library",
        "version": rust,
        "description": "Includes the crates that the standard library depends on",
        "licenses": [{ "expression": "MIT OR Apache-2.0" }],
        "cpe": format!("cpe:2.3:a:rust-lang:rust:{rust}:*:*:*:*:*:*:*"),
    })];
    for Library { bundled, version, package_version, .. } in libraries {
        let Bundled { name, license, package, identifier: (field, identifier), .. } = *bundled;
        if target.is_linux() || package != ZIG {
            added.push(json!({
                "type": "library",
                "bom-ref": name,
                "name": name,
                "version": version,
                "description": format!("The copy in {package} {package_version}"),
                "licenses": [{ "expression": license }],
                field: identifier.replace("VERSION", version),
            }));
        }
    }
    let binary = sbom["metadata"]["component"]["bom-ref"].clone();
    let entry = array(&mut sbom, "dependencies")?.iter_mut().find(|entry| entry["ref"] == binary);
    array(entry.context("the SBOM lacks the binary's dependencies")?, "dependsOn")?
        .extend(added.iter().map(|component| component["bom-ref"].clone()));
    array(&mut sbom, "components")?.extend(added);
    Ok(format!("{sbom:#}\n"))
}

/// Removes the crates that are not in `tree`, the output of `cargo tree`, from an SBOM and its dependency graph.
///
/// Fails if the SBOM lacks a crate of `tree`.
fn retain_crates(sbom: &mut Value, tree: &str) -> anyhow::Result<()> {
    // Each line starts with `NAME vVERSION`.
    let linked: BTreeSet<_> =
        tree.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect();
    let name_and_version = |component: &Value| {
        let field = |name| component[name].as_str().unwrap_or_default();
        format!("{} v{}", field("name"), field("version"))
    };
    let binary = sbom["metadata"]["component"].clone();
    let components = array(sbom, "components")?;
    components.retain(|component| linked.contains(&name_and_version(component)));
    let kept = || components.iter().chain([&binary]);
    let listed = kept().map(name_and_version).collect();
    let missing: Vec<_> = linked.difference(&listed).collect();
    ensure!(missing.is_empty(), "the SBOM lacks these linked crates: {missing:?}");
    let references: Vec<_> = kept().map(|component| component["bom-ref"].clone()).collect();
    let graph = array(sbom, "dependencies")?;
    graph.retain(|entry| references.contains(&entry["ref"]));
    for dependencies in graph.iter_mut().filter_map(|entry| entry.get_mut("dependsOn")?.as_array_mut()) {
        dependencies.retain(|dependency| references.contains(dependency));
    }
    Ok(())
}

fn array<'a>(object: &'a mut Value, name: &str) -> anyhow::Result<&'a mut Vec<Value>> {
    object.get_mut(name).and_then(Value::as_array_mut).with_context(|| format!("the SBOM has no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_macros_are_parsed() {
        let header =
            "#define A_VERSIONH\n#  define A_VERSION 220108 // comment\n#define B \"1.2.5\"\n#define C (D)";
        assert_eq!(version_macro(header, "A_VERSION").as_deref(), Some("22.1.8"));
        assert_eq!(version_macro(header, "B").as_deref(), Some("1.2.5"));
        assert_eq!(version_macro(header, "C"), None);
        assert_eq!(version_macro(header, "A"), None);
    }

    #[test]
    fn sbom_keeps_exactly_the_linked_crates() {
        let component = |name, version| json!({ "bom-ref": format!("{name}@{version}"), "name": name, "version": version });
        let mut sbom = json!({
            "metadata": { "component": component("app", "1") },
            "components": [component("lib", "1"), component("lib", "2")],
            "dependencies": [{ "ref": "app@1", "dependsOn": ["lib@1", "lib@2"] }, { "ref": "lib@1" }, { "ref": "lib@2" }],
        });
        retain_crates(&mut sbom, "app v1 (/app)\nlib v2\nlib v2 (*)\n").expect("all crates are listed");
        assert_eq!(sbom["components"], json!([component("lib", "2")]));
        assert_eq!(
            sbom["dependencies"],
            json!([{ "ref": "app@1", "dependsOn": ["lib@2"] }, { "ref": "lib@2" }])
        );
        assert!(retain_crates(&mut sbom, "app v1\nother v1\n").is_err());
    }
}
