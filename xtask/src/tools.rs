//! Installs the third-party programs that tasks outside `.ci/run` need.
//!
//! A task declares each program as a [`Tool`], which is installed on first use. Python, cargo and conda-forge
//! packages have pinned versions and go to `target/tools`, so they do not change the rest of the machine.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::run::{
    cargo_with, output, require_packages, require_program, root, succeeds, text, without_package_variables,
};

/// The conda-forge package for machines without Node.js 26 or later. Debian 12 has only version 18.
const NODEJS: &str = "nodejs=26.10.0";

/// A program and the package that provides it.
pub enum Tool {
    /// A program from PyPI. `requirements` pins its package and any others that it needs, as `NAME==VERSION`.
    Python { program: &'static str, requirements: &'static [&'static str] },
    /// A program that is compiled from the crate of the same name, unless that version is on the `PATH`.
    Cargo { program: &'static str, version: &'static str, features: &'static str },
    /// A program from a Debian package, in any version. It must already be installed.
    Debian { program: &'static str, package: &'static str },
    /// A program from the first of these Debian packages that exists, unless it is on the `PATH`. The package is
    /// only unpacked, because installing it would start a server.
    DebianUnpacked { program: &'static str, packages: &'static [&'static str] },
    /// A program from conda-forge. `package` has the form `NAME=VERSION`. Installing it requires micromamba.
    Conda { program: &'static str, package: &'static str },
}

impl Tool {
    /// Installs the tool if it is missing, and returns the path or name with which to run it.
    pub fn install(&self) -> anyhow::Result<PathBuf> {
        match *self {
            Self::Python { program, requirements } => {
                // If the requirements are already satisfied, pip does not use the network.
                let install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
                output(text(&python()?)?, &[&install[..], requirements].concat())?;
                Ok(python_dir().join("bin").join(program))
            }
            Self::Cargo { program, version, features } => {
                let printed = output(program, &["--version"]).unwrap_or_default();
                if printed.split_whitespace().any(|word| word == version) {
                    return Ok(program.into());
                }
                let directory = root().join("target/tools/cargo");
                // Full optimization takes longer than it saves, but without any, cargo-about runs for minutes.
                let install = ["install", "--locked", "--debug", "--root", text(&directory)?, program];
                let args = [&install[..], &["--version", version, "--features", features]].concat();
                cargo_with(
                    &args,
                    &[("CARGO_PROFILE_DEV_OPT_LEVEL", "1"), ("CARGO_PROFILE_DEV_DEBUG", "false")],
                )?;
                Ok(directory.join("bin").join(program))
            }
            Self::Debian { program, package } => require_program(program, package).map(|()| program.into()),
            Self::DebianUnpacked { program, packages } => unpack_debian(program, packages),
            Self::Conda { program, package } => install_conda(program, package),
        }
    }

    /// Installs the tool if it is missing, and returns a command that runs it in the workspace root. The
    /// other Python tools are on its `PATH`.
    pub fn command(&self) -> anyhow::Result<Command> {
        let mut command = without_package_variables(Command::new(self.install()?));
        if matches!(self, Self::Python { .. }) {
            command.env("PATH", path_with(&python_dir())?);
        }
        command.current_dir(root());
        Ok(command)
    }
}

/// Returns the `PATH`, preceded by the programs that are installed in `prefix`.
fn path_with(prefix: &Path) -> anyhow::Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    Ok(std::env::join_paths(std::iter::once(prefix.join("bin")).chain(std::env::split_paths(&path)))?)
}

fn unpack_debian(program: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    if succeeds(program, &["--version"]) {
        return Ok(program.into());
    }
    let directory = root().join("target/tools/debian");
    let path = directory.join("usr/bin").join(program);
    if !path.exists() {
        let downloads = tempfile::tempdir()?;
        let download = |package: &&str| {
            let done =
                Command::new("apt-get").arg("download").arg(package).current_dir(downloads.path()).output();
            done.is_ok_and(|done| done.status.success())
        };
        ensure!(
            packages.iter().any(download),
            "cannot download {program}; run `apt-get update`, or put {program} on the PATH"
        );
        fs::create_dir_all(&directory)?;
        for file in fs::read_dir(downloads.path())? {
            output("dpkg-deb", &["--extract", text(&file?.path())?, text(&directory)?])?;
        }
    }
    Ok(path)
}

fn conda_dir(package: &str) -> PathBuf {
    // Each version has its own directory, so a change of version takes effect.
    root().join("target/tools/conda").join(package.replace('=', "-"))
}

fn install_conda(program: &str, package: &str) -> anyhow::Result<PathBuf> {
    let directory = conda_dir(package);
    let path = directory.join("bin").join(program);
    if !path.exists() {
        ensure!(
            succeeds("micromamba", &["--version"]),
            "cannot install {program} from conda-forge; put micromamba on the PATH and run this task again"
        );
        let create = ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"];
        output("micromamba", &[&create[..], &["--prefix", text(&directory)?, package]].concat())?;
    }
    Ok(path)
}

fn python_dir() -> PathBuf {
    root().join("target/tools/python")
}

/// Creates the virtual environment of the Python tools if it is missing, and returns its interpreter.
pub fn python() -> anyhow::Result<PathBuf> {
    // A failed attempt can leave an interpreter without pip.
    if !python_dir().join("bin/pip").exists() {
        create_venv(&python_dir())?;
    }
    Ok(python_dir().join("bin/python3"))
}

/// Creates a Python virtual environment.
pub fn create_venv(directory: &Path) -> anyhow::Result<()> {
    require_packages("Python with venv", &["python3-venv"], || {
        succeeds("python3", &["-c", "import ensurepip"])
    })?;
    output("python3", &["-m", "venv", text(directory)?]).map(drop)
}

/// Returns the `PATH` for on-demand tests, which includes the directory to which [`npm_install`] installs Node.js.
pub(crate) fn path_with_nodejs() -> anyhow::Result<OsString> {
    path_with(&conda_dir(NODEJS))
}

/// Runs `npm install` in `directory` for an on-demand test. Installs Node.js if it is missing or too old.
pub fn npm_install(directory: &Path, args: &[&str]) -> anyhow::Result<()> {
    let is_recent = succeeds("node", &["--eval", "assert(parseInt(process.versions.node) >= 26)"]);
    if !is_recent || !succeeds("npm", &["--version"]) {
        install_conda("node", NODEJS).context("this task needs Node.js 26 or later, with npm")?;
    }
    output("npm", &[&["install", "--prefix", text(directory)?], args].concat()).map(drop)
}

/// Returns the path or name with which to run `redis-server`.
pub fn redis_server() -> anyhow::Result<PathBuf> {
    if succeeds("redis-server", &["--version"]) {
        return Ok("redis-server".into());
    }
    // Debian's `redis-server` package would start a service. Its program is a link to this one, which selects its
    // function by the name that it runs under.
    let program = Path::new("/usr/bin/redis-check-rdb");
    require_packages("redis-server", &["redis-tools"], || program.exists())?;
    let directory = root().join("target/tools");
    fs::create_dir_all(&directory)?;
    let server = directory.join("redis-server");
    if !server.exists() {
        std::os::unix::fs::symlink(program, &server)?;
    }
    Ok(server)
}

/// Prints and runs a command. Fails if it exits with an error.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().display().to_string();
    let args: Vec<_> = command.get_args().map(|arg| arg.to_string_lossy()).collect();
    println!("$ {program} {}", args.join(" "));
    let status = command.stdin(Stdio::null()).status().with_context(|| format!("cannot start {program}"))?;
    ensure!(status.success(), "{program} failed ({status})");
    Ok(())
}
