//! Builds the container image, which contains the `gramme` binary, its licenses, `/data` and `/tmp`.
//!
//! The image is written directly as an archive for `docker load`, `podman load` and registry tools, so
//! building it needs no container engine. The archive has the OCI image layout, plus a `manifest.json` for
//! Docker's classic image store.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use super::Target;
use super::files::{VERSION, copy, empty_dir, pack, put, sha256, unpack};

/// The user and group ID that runs the node in the container and owns its data directory.
const USER: &str = "65532";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

pub(super) fn archive_name() -> String {
    format!("gramme-{VERSION}.image.tar")
}

/// Builds an image with one platform for each of `binaries`, and returns the path of its archive, which is in
/// the directory `work`. The image contains copies of the files `licenses`.
pub fn make(
    binaries: &[(Target, PathBuf)],
    licenses: &[PathBuf],
    homepage: Option<&str>,
    work: &Path,
) -> anyhow::Result<PathBuf> {
    let layout = empty_dir(work.join("image"))?;
    let blobs = empty_dir(layout.join("blobs/sha256"))?;
    let mut manifests = Vec::new();
    let mut for_docker = Vec::new();
    for (target, binary) in binaries {
        let layer = layer(binary, licenses, &empty_dir(work.join("layer"))?, &blobs)?;
        let config = Blob::write(&blobs, &config(*target, &layer, homepage))?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": config.describe("application/vnd.oci.image.config.v1+json"),
            "layers": [layer.describe("application/vnd.oci.image.layer.v1.tar")],
        });
        let mut described = Blob::write(&blobs, &manifest)?.describe(MANIFEST_TYPE);
        described["platform"] = json!({ "os": "linux", "architecture": target.architecture() });
        manifests.push(described);
        // In the classic store, a tag names only one platform.
        let mut tags = vec![platform_tag(*target)];
        tags.extend(for_docker.is_empty().then(|| format!("gramme:{VERSION}")));
        for_docker.push(json!({ "Config": config.path(), "RepoTags": tags, "Layers": [layer.path()] }));
    }
    let index =
        |manifests: &[Value]| json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests });
    let mut described = Blob::write(&blobs, &index(&manifests))?.describe(INDEX_TYPE);
    described["annotations"] = json!({
        "org.opencontainers.image.ref.name": VERSION,
        "io.containerd.image.name": format!("docker.io/library/gramme:{VERSION}"),
    });
    for (at, content) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", index(&[described])),
        ("manifest.json", json!(for_docker)),
    ] {
        fs::write(layout.join(at), content.to_string())?;
    }
    let image = work.join(archive_name());
    pack(&image, &layout, &["--create", "oci-layout", "index.json", "manifest.json", "blobs"])?;
    Ok(image)
}

/// Extracts the file system of one platform of an image into the directory `root`, and returns its runtime
/// configuration, such as its entrypoint and environment.
pub fn extract(image: &Path, target: Target, root: &Path) -> anyhow::Result<Value> {
    let layout = tempfile::tempdir()?;
    unpack(image, layout.path())?;
    let blob = |descriptor: &Value| -> anyhow::Result<PathBuf> {
        let digest = descriptor["digest"].as_str().context("a descriptor in the image has no digest")?;
        Ok(layout.path().join("blobs").join(digest.replace(':', "/")))
    };
    let read = |path: PathBuf| -> anyhow::Result<Value> { Ok(serde_json::from_slice(&fs::read(path)?)?) };
    let index = read(blob(&read(layout.path().join("index.json"))?["manifests"][0])?)?;
    let mut manifests = index["manifests"].as_array().into_iter().flatten();
    let manifest = manifests
        .find(|manifest| manifest["platform"]["architecture"] == target.architecture())
        .with_context(|| format!("the image has no {} platform", target.architecture()))?;
    let manifest = read(blob(manifest)?)?;
    unpack(&blob(&manifest["layers"][0])?, root)?;
    Ok(read(blob(&manifest["config"])?)?["config"].take())
}

fn platform_tag(target: Target) -> String {
    format!("gramme:{VERSION}-{}", target.architecture())
}

/// Assembles the file system in the empty directory `files`, and adds it to `blobs`.
fn layer(binary: &Path, licenses: &[PathBuf], files: &Path, blobs: &Path) -> anyhow::Result<Blob> {
    copy(binary, &files.join("usr/bin/gramme"))?;
    for license in licenses {
        let name = license.file_name().context("the license has no file name")?;
        copy(license, &files.join("usr/share/doc/gramme").join(name))?;
    }
    put(&files.join("etc/passwd"), format!("gramme:x:{USER}:{USER}::/data:/\n").as_bytes(), 0o644)?;
    fs::create_dir(files.join("data"))?;
    fs::create_dir(files.join("tmp"))?;
    let layer = blobs.join("layer");
    pack(&layer, files, &["--create", "usr", "etc"])?;
    // `gramme dev` creates its cluster here.
    pack(&layer, files, &["--append", "--mode=1777", "tmp"])?;
    // A new volume inherits the owner of its mount point.
    let owner = format!("--owner={USER}");
    let group = format!("--group={USER}");
    pack(&layer, files, &["--append", "--mode=700", &owner, &group, "data"])?;
    Blob::from_file(&layer)
}

/// Returns the OCI image configuration, including the entrypoint, environment, volumes and ports.
fn config(target: Target, layer: &Blob, homepage: Option<&str>) -> Value {
    let environment = [
        "PATH=/usr/bin",
        "GRAMME_HTTP_ADDR=[::]:8098",
        "GRAMME_REDIS_ADDR=[::]:6379",
        "GRAMME_QUIC_ADDR=[::]:7098",
        "GRAMME_JOIN_TOKEN_FILE=/join/token",
        // A sidecar proxy or a port forward connects from the loopback address.
        "GRAMME_TRUST_LOCAL_CLIENTS=false",
        "GRAMME_DEV_LISTEN=0.0.0.0",
    ];
    let mut labels = json!({
        "org.opencontainers.image.title": "Gramme",
        "org.opencontainers.image.version": VERSION,
        "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
    });
    if let Some(homepage) = homepage {
        labels["org.opencontainers.image.source"] = json!(homepage);
    }
    json!({
        "architecture": target.architecture(),
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Env": environment,
            "Entrypoint": ["/usr/bin/gramme"],
            "Cmd": ["node"],
            "WorkingDir": "/data",
            "Volumes": { "/data": {} },
            "ExposedPorts": { "8098/tcp": {}, "6379/tcp": {}, "7098/udp": {} },
            "Labels": labels,
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", layer.digest)] },
    })
}

/// A content-addressed file in the image, named by its SHA-256 digest.
struct Blob {
    digest: String,
    size: u64,
}

impl Blob {
    /// Renames a file to its SHA-256 digest and returns it as a blob.
    fn from_file(path: &Path) -> anyhow::Result<Self> {
        let digest = sha256(path)?;
        let size = fs::metadata(path)?.len();
        fs::rename(path, path.with_file_name(&digest))?;
        Ok(Self { digest, size })
    }

    fn write(blobs: &Path, content: &Value) -> anyhow::Result<Self> {
        let path = blobs.join("new");
        fs::write(&path, content.to_string())?;
        Self::from_file(&path)
    }

    /// Returns the blob's path in the archive.
    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.digest)
    }

    fn describe(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": format!("sha256:{}", self.digest), "size": self.size })
    }
}
