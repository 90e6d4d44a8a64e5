//! `cargo xtask release`: builds and tests the files of a release.
//!
//! The binary of each target is compiled once, into a wheel. For x86-64 Linux, it is replaced with a copy that is
//! optimized with a profile. The target's archive, its Debian package and the container image are then packed around
//! the wheel's binary, so that a test of one of them also covers the others.
//! `xtask/package` holds the files that go into the artifacts and the settings of the packaging tools.

mod bolt;
mod deb;
mod files;
pub mod image;
mod licenses;
mod notes;
mod target;
mod test;
mod training;
mod wheel;

use std::fs;
use std::path::{Path, PathBuf};

use files::{NOTICES, VERSION, copy, empty_dir, names, pack, put, sha256, template};
pub use target::Target;
pub use test::lintian;

use crate::run::{build, output, root, text};

const CHECKSUMS: &str = "SHA256SUMS";
const LICENSES: [&str; 3] = ["LICENSE-APACHE", "LICENSE-MIT", NOTICES];
/// The units in the archives for Linux, and the settings files that they read.
const SYSTEMD_FILES: [&str; 5] =
    ["gramme.service", "gramme.toml", "gramme-backup.service", "gramme-backup.timer", "backup.env"];

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A target to build or test. Can be repeated (default: both Linux targets)
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<Target>,
    /// Test the artifacts of an earlier run instead of building them
    #[arg(long)]
    test: bool,
    /// The maintainer of the Debian packages, as `NAME <ADDRESS>` (default: the Git user)
    #[arg(long)]
    maintainer: Option<String>,
    /// The URL of the project's GitHub repository, for package metadata and links in the release notes
    #[arg(long, value_name = "URL")]
    homepage: Option<String>,
    /// The name under which the image will be published, without a tag, for the Compose file and the release notes
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
}

/// The directories and metadata that the builders share.
struct Release {
    /// The directory of the finished files.
    artifacts: PathBuf,
    /// The directory of intermediate files.
    work: PathBuf,
    homepage: Option<String>,
}

impl Release {
    /// Returns the directory of the files that are the same in every archive.
    fn docs(&self) -> PathBuf {
        self.work.join("docs")
    }
}

/// Returns the directory of the finished files.
pub fn artifacts_dir() -> PathBuf {
    root().join("target/release-artifacts")
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let mut targets = args.targets.clone();
    if targets.is_empty() {
        targets = vec![Target::LinuxAmd64, Target::LinuxArm64];
    }
    targets.sort();
    targets.dedup();
    let artifacts = artifacts_dir();
    if args.test {
        return test::run(&artifacts, &targets);
    }
    make(args, &targets, &artifacts)?;
    test::check_contents(&artifacts, &targets)?;
    for name in &names(&artifacts)? {
        println!("{}", artifacts.join(name).display());
    }
    Ok(())
}

fn make(args: &Args, targets: &[Target], artifacts: &Path) -> anyhow::Result<()> {
    // Compiling takes many minutes, so everything that can fail without it comes first.
    let has_macos_sdk =
        cfg!(target_os = "macos") || std::env::var_os("SDKROOT").is_some_and(|path| !path.is_empty());
    anyhow::ensure!(
        has_macos_sdk || !targets.contains(&Target::MacosArm64),
        "aarch64-apple-darwin needs the Security and CoreFoundation frameworks of the macOS SDK, for \
         rustls-native-certs; build on macOS, or set SDKROOT to the SDK's directory"
    );
    if targets.iter().any(|target| target.is_profiled()) {
        bolt::require_tools()?;
    }
    let mut maintainer = None;
    if targets.iter().any(|target| target.is_linux()) {
        maintainer = Some(args.maintainer.clone().map_or_else(deb::git_user, Ok)?);
        deb::CARGO_DEB.install()?;
    }
    wheel::WHEEL.install()?;
    let standard_libraries: Vec<_> =
        targets.iter().copied().map(wheel::standard_library).collect::<anyhow::Result<_>>()?;
    let release = Release {
        artifacts: empty_dir(artifacts.to_owned())?,
        work: empty_dir(root().join("target/release-work"))?,
        homepage: args.homepage.as_ref().map(|url| url.trim_end_matches('/').to_owned()),
    };
    let docs = release.docs();
    let homepage = release.homepage.as_deref();
    for name in ["README.md", "CHANGELOG.md", "LICENSE-APACHE", "LICENSE-MIT"] {
        copy(&root().join(name), &docs.join(name))?;
    }
    let notes =
        notes::write(&fs::read_to_string(docs.join("CHANGELOG.md"))?, homepage, args.image.as_deref())?;
    fs::write(artifacts.join("RELEASE-NOTES.md"), notes)?;
    let libraries = licenses::libraries()?;
    licenses::write_notices(targets, &libraries, &docs.join(NOTICES))?;
    copy(&docs.join(NOTICES), &artifacts.join(NOTICES))?;

    let mut binaries = Vec::new();
    for (&target, library) in targets.iter().zip(standard_libraries) {
        wheel::make(&release, target, library)?;
        let contents = wheel::extract(artifacts, target, &release.work.join(target.triple()))?;
        let sbom = artifacts.join(target.sbom_name());
        fs::write(&sbom, licenses::sbom(&contents.sbom, target, &libraries)?)?;
        let binary = release.work.join(target.triple()).join("gramme");
        put(&binary, &fs::read(&contents.binary)?, 0o755)?;
        if target.is_profiled() {
            bolt::optimize(&binary, &release.work.join("bolt"))?;
        }
        wheel::check_source_paths(&binary)?;
        wheel::replace_contents(&release, target, &binary, &sbom)?;
        binaries.push((target, binary));
    }
    write_manuals(&binaries, &docs)?;
    for (target, binary) in &binaries {
        let files = release.work.join(target.stem());
        copy(&docs, &files)?;
        copy(binary, &files.join("gramme"))?;
        for name in SYSTEMD_FILES.into_iter().filter(|_| target.is_linux()) {
            copy(&template(name), &files.join("systemd").join(name))?;
        }
        pack(&artifacts.join(target.archive_name()), &release.work, &["--create", "--gzip", &target.stem()])?;
        if let Some(maintainer) = maintainer.as_deref().filter(|_| target.is_linux()) {
            deb::make(&release, *target, &files, maintainer)?;
        }
    }
    binaries.retain(|(target, _)| target.is_linux());
    if !binaries.is_empty() {
        let image = image::make(&binaries, &LICENSES.map(|name| docs.join(name)), homepage, &release.work)?;
        fs::rename(image, artifacts.join(image::archive_name()))?;
        write_chart(&release)?;
        let image = format!("{}:{VERSION}", args.image.as_deref().unwrap_or("gramme"));
        let compose = fs::read_to_string(template("compose.yaml"))?.replace("gramme:VERSION", &image);
        fs::write(artifacts.join("compose.yaml"), compose)?;
    }
    Ok(fs::write(artifacts.join(CHECKSUMS), checksums(artifacts)?)?)
}

/// Writes the man pages and shell completions to the directory `docs`. If this machine can run none of
/// `binaries`, it builds one that it can run.
fn write_manuals(binaries: &[(Target, PathBuf)], docs: &Path) -> anyhow::Result<()> {
    let gramme = match binaries.iter().find(|(target, _)| target.is_native()) {
        Some((_, binary)) => binary.clone(),
        None => build("gramme-node", &["--bin", "gramme"], false)?,
    };
    for shell in ["bash", "fish", "zsh"] {
        let script = output(text(&gramme)?, &["completions", shell])?;
        put(&docs.join(format!("completions/gramme.{shell}")), script.as_bytes(), 0o644)?;
    }
    output(text(&gramme)?, &["man", text(&empty_dir(docs.join("man"))?)?]).map(drop)
}

/// Writes the Helm chart of this version to the subdirectory `gramme` of `parent`, and returns its path.
pub fn assemble_chart(parent: &Path) -> anyhow::Result<PathBuf> {
    let chart = parent.join("gramme");
    copy(&template("chart"), &chart)?;
    for path in ["Chart.yaml", "values.yaml"].map(|name| chart.join(name)) {
        fs::write(&path, fs::read_to_string(&path)?.replace("VERSION", VERSION))?;
    }
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        copy(&root().join(name), &chart.join(name))?;
    }
    Ok(chart)
}

/// Packs the Helm chart. A chart archive is a compressed tar file, so this does not need Helm.
fn write_chart(release: &Release) -> anyhow::Result<()> {
    assemble_chart(&release.work.join("chart"))?;
    let archive = release.artifacts.join(format!("gramme-{VERSION}.tgz"));
    pack(&archive, &release.work.join("chart"), &["--create", "--gzip", "gramme"])
}

/// Returns the checksums of the files in a directory, in the format of `sha256sum`.
fn checksums(artifacts: &Path) -> anyhow::Result<String> {
    let names = names(artifacts)?.into_iter().filter(|name| name != CHECKSUMS);
    names.map(|name| Ok(format!("{}  {name}\n", sha256(&artifacts.join(&name))?))).collect()
}
