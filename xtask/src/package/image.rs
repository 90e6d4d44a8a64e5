//! An image for containers: one program, and a directory for its data.
//!
//! It is written as a file that `docker load`, `podman load` and registries' tools read, so no engine for containers is needed
//! to make it. The file has the layout of the Open Container Initiative, and a `manifest.json` for older engines.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use super::files::{VERSION, architecture, put, put_program};
use crate::run::{output, text};

/// Who runs the program in the container, and owns its data.
const USER: &str = "65532";

/// Makes an image of a program that needs no libraries.
pub(crate) fn make(gramme: &Path, into: &Path) -> anyhow::Result<PathBuf> {
    let (files, layout) = (into.join("files"), into.join("image"));
    // The remains of the last time.
    [&files, &layout].iter().for_each(|old| drop(fs::remove_dir_all(old)));
    put_program(gramme, &files.join("usr/bin/gramme"))?;
    put(&files.join("etc/passwd"), format!("gramme:x:{USER}:{USER}::/data:/\n").as_bytes(), 0o644)?;
    fs::create_dir(files.join("data"))?;
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let layer = blobs.join("layer");
    pack("--create", &layer, &files, &["usr", "etc"], "0")?;
    // A new volume takes over the owner of the directory that it is mounted at.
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

/// What the engine must know to run the program.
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

/// Makes an archive (`--create`), or adds to one (`--append`). It is the same for the same files.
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

/// A file that is named by its digest.
struct Blob {
    digest: String,
    size: u64,
}

impl Blob {
    /// Gives a file the name of its digest.
    fn from_file(path: &Path) -> anyhow::Result<Self> {
        let printed = output("sha256sum", &[text(path)?])?;
        let digest = printed.split(' ').next().context("a digest")?.to_owned();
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
