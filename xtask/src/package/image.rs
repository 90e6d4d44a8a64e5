//! Builds the container image, which contains the `gramme` binary and a data directory.
//!
//! The image is written directly as an archive for `docker load`, `podman load` and registry tools, so
//! building it needs no container engine. The archive has the OCI image layout, plus a `manifest.json` for
//! older engines.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use super::files::{VERSION, architecture, put, put_program};
use crate::run::{output, text};

/// The user and group ID that runs the node in the container and owns its data directory.
const USER: &str = "65532";

/// Builds an image of a statically linked `gramme` binary in the directory `into`, and returns the archive's
/// path.
pub(crate) fn make(gramme: &Path, into: &Path) -> anyhow::Result<PathBuf> {
    let (files, layout) = (into.join("files"), into.join("image"));
    // Remove the output of the previous run.
    [&files, &layout].iter().for_each(|old| drop(fs::remove_dir_all(old)));
    put_program(gramme, &files.join("usr/bin/gramme"))?;
    put(&files.join("etc/passwd"), format!("gramme:x:{USER}:{USER}::/data:/\n").as_bytes(), 0o644)?;
    fs::create_dir(files.join("data"))?;
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let layer = blobs.join("layer");
    pack("--create", &layer, &files, &["usr", "etc"], "0")?;
    // A new volume inherits the owner of its mount point.
    fs::set_permissions(files.join("data"), Permissions::from_mode(0o700))?;
    pack("--append", &layer, &files, &["data"], USER)?;
    let layer = Blob::from_file(&layer)?;
    let config = Blob::write(&blobs, &config(&layer))?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config.describe("application/vnd.oci.image.config.v1+json"),
        "layers": [layer.describe("application/vnd.oci.image.layer.v1.tar")],
    });
    let mut described =
        Blob::write(&blobs, &manifest)?.describe("application/vnd.oci.image.manifest.v1+json");
    described["annotations"] =
        json!({ "org.opencontainers.image.ref.name": VERSION, "io.containerd.image.name": name() });
    let path = |blob: &Blob| format!("blobs/sha256/{}", blob.digest);
    let for_docker = json!([{ "Config": path(&config), "RepoTags": [name()], "Layers": [path(&layer)] }]);
    let index = json!({ "schemaVersion": 2, "manifests": [described] });
    for (at, content) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", index),
        ("manifest.json", for_docker),
    ] {
        fs::write(layout.join(at), content.to_string())?;
    }
    let image = into.join(format!("gramme_{VERSION}_{}.image.tar", architecture()));
    pack("--create", &image, &layout, &["oci-layout", "index.json", "manifest.json", "blobs"], "0")?;
    Ok(image)
}

fn name() -> String {
    format!("gramme:{VERSION}")
}

/// Returns the OCI image configuration, including the entrypoint, environment, volumes and ports.
fn config(layer: &Blob) -> Value {
    let environment = [
        "PATH=/usr/bin",
        "GRAMME_HTTP_ADDR=0.0.0.0:8098",
        "GRAMME_QUIC_ADDR=0.0.0.0:7098",
        "GRAMME_JOIN_TOKEN_FILE=/join/token",
    ];
    json!({
        "architecture": architecture(),
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Env": environment,
            "Entrypoint": ["/usr/bin/gramme"],
            "Cmd": ["node"],
            "WorkingDir": "/data",
            "Volumes": { "/data": {} },
            "ExposedPorts": { "8098/tcp": {}, "7098/udp": {} },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", layer.digest)] },
    })
}

/// Creates (`--create`) or extends (`--append`) a tar archive. The same files always produce the same
/// archive.
fn pack(mode: &str, archive: &Path, directory: &Path, names: &[&str], owner: &str) -> anyhow::Result<()> {
    let owners = [format!("--owner={owner}"), format!("--group={owner}")];
    let how = [
        mode,
        "--file",
        text(archive)?,
        "--sort=name",
        "--numeric-owner",
        &owners[0],
        &owners[1],
        "--mtime=@0",
        "--directory",
        text(directory)?,
    ];
    output("tar", &[&how[..], names].concat()).map(drop)
}

/// A content-addressed file in the image, named by its SHA-256 digest.
struct Blob {
    digest: String,
    size: u64,
}

impl Blob {
    /// Renames a file to its SHA-256 digest and returns it as a blob.
    fn from_file(path: &Path) -> anyhow::Result<Self> {
        let printed = output("sha256sum", &[text(path)?])?;
        let digest = printed.split(' ').next().context("sha256sum printed no digest")?.to_owned();
        let size = fs::metadata(path)?.len();
        fs::rename(path, path.with_file_name(&digest))?;
        Ok(Self { digest, size })
    }

    fn write(blobs: &Path, content: &Value) -> anyhow::Result<Self> {
        let path = blobs.join("new");
        fs::write(&path, content.to_string())?;
        Self::from_file(&path)
    }

    fn describe(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": format!("sha256:{}", self.digest), "size": self.size })
    }
}
