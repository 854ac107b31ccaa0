//! The container image, in the layout of the Open Container Initiative.
//!
//! It has the two binaries and the libraries that they need, and no shell.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::root_dir::{Root, read};
use super::{Release, architecture, output, system_library_folder};

/// The user and the group of the node, which need no name outside of the image.
const USER: &str = "65532";

/// Creates the image: a directory, and an archive of it.
pub(super) fn create(release: &Release) -> Result<PathBuf> {
    let image = Root::new(release.folder.join("image"));

    let files = layer(release)?;
    // An image also names the hash that its layer has without compression.
    let plain_digest = digest(&files)?;
    let speed = if release.is_test { "-1" } else { "-9" };
    output(Command::new("gzip").args([speed, "--no-name"]).arg(&files))?;
    let files = files.with_extension("tar.gz");
    let layer = add_blob(&image, &read(&files)?)?;
    fs::remove_file(files)?;

    let created = release.date("+%Y-%m-%dT%H:%M:%SZ")?;
    let architecture = architecture()?;
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": created,
        "config": {
            "User": format!("{USER}:{USER}"),
            // A backup in a pipe needs a temporary file, and only the volume can be written.
            "Env": ["PATH=/usr/bin", "RAFT_KV_DATA_DIR=/data/node", "TMPDIR=/data"],
            "Entrypoint": ["/usr/bin/raft-kv"],
            "Cmd": ["serve"],
            "ExposedPorts": { "7101/tcp": {} },
            "Volumes": { "/data": {} },
            "StopSignal": "SIGTERM",
            "Labels": { "org.opencontainers.image.version": release.version },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{plain_digest}")] },
        "history": [{ "created": created, "created_by": "cargo xtask package image" }],
    });
    let config = add_blob(&image, config.to_string().as_bytes())?;

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
        "layers": [layer.descriptor("application/vnd.oci.image.layer.v1.tar+gzip")],
    });
    let manifest = add_blob(&image, manifest.to_string().as_bytes())?;

    let name = format!("raft-kv:{}", release.version);
    let mut manifest = manifest.descriptor("application/vnd.oci.image.manifest.v1+json");
    let annotations = json!({
        "io.containerd.image.name": format!("docker.io/library/{name}"),
        "org.opencontainers.image.ref.name": release.version,
    });
    let fields = manifest.as_object_mut().context("not an object")?;
    fields.insert("annotations".to_owned(), annotations);
    image.write(
        "index.json",
        json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string(),
    )?;

    image.write(
        "oci-layout",
        json!({ "imageLayoutVersion": "1.0.0" }).to_string(),
    )?;
    // `docker load` reads this file instead of the index.
    let legacy = json!([{ "Config": config.path(), "RepoTags": [name], "Layers": [layer.path()] }]);
    image.write("manifest.json", legacy.to_string())?;

    let archive = release.folder.join(format!(
        "raft-kv-image_{}_{architecture}.tar",
        release.version
    ));
    // `tar` would add the files to an old archive.
    if archive.exists() {
        fs::remove_file(&archive)?;
    }
    let files = ["blobs", "index.json", "manifest.json", "oci-layout"];
    tar(release, image.path(), &archive, "0", &files)?;

    Ok(archive)
}

/// Creates the archive with all files of the image.
fn layer(release: &Release) -> Result<PathBuf> {
    let root = Root::new(release.folder.join("image-root"));

    let binaries = &release.binaries;
    for binary in [&binaries.server, &binaries.client] {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        root.write_executable(&format!("usr/bin/{name}"), read(binary)?)?;
    }

    let mut files = libraries(&binaries.server)?;
    files.extend(libraries(&binaries.client)?);
    for library in files {
        root.write_executable(library.trim_start_matches('/'), read(&library)?)?;
    }

    root.write(
        "etc/passwd",
        format!("raft-kv:x:{USER}:{USER}::/data:/sbin/nologin\n"),
    )?;
    root.write("etc/group", format!("raft-kv:x:{USER}:\n"))?;
    // Without this file, glibc may ask DNS before it reads /etc/hosts.
    root.write("etc/nsswitch.conf", "hosts: files dns\n")?;

    let doc = "usr/share/doc";
    root.write(&format!("{doc}/raft-kv/licenses"), &release.licences)?;
    for package in ["libc6", "libgcc-s1"] {
        let copyright = format!("{doc}/{package}/copyright");
        root.write(&copyright, read(Path::new("/").join(&copyright))?)?;
    }

    fs::create_dir_all(root.path().join("data"))?;

    let layer = release.folder.join("layer.tar");
    tar(
        release,
        root.path(),
        &layer,
        "0",
        &["etc", "lib", "lib64", "usr"],
    )?;
    tar(release, root.path(), &layer, USER, &["data"])?;

    fs::remove_dir_all(root.path())?;
    Ok(layer)
}

/// Adds files to an archive, which need not exist.
pub(super) fn tar(
    release: &Release,
    folder: &Path,
    archive: &Path,
    owner: &str,
    names: &[&str],
) -> Result<()> {
    let mut tar = Command::new("tar");
    // The archive must not depend on the user, the time, or the order of the directory.
    tar.args([
        "--append",
        "--format=ustar",
        "--sort=name",
        "--numeric-owner",
    ]);
    tar.arg(format!("--owner={owner}"))
        .arg(format!("--group={owner}"));
    tar.arg(format!("--mtime=@{}", release.epoch));
    tar.arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(folder);
    // On some architectures, there is no `lib64`.
    tar.args(names.iter().filter(|name| folder.join(name).exists()));

    output(&mut tar).map(drop)
}

/// The files of the libraries that a binary loads, and of the loader.
fn libraries(binary: &Path) -> Result<BTreeSet<String>> {
    let list = output(
        Command::new("ldd")
            .arg(binary)
            .env("LD_LIBRARY_PATH", system_library_folder()?),
    )?;
    // A line is `NAME => PATH (ADDRESS)`, or `PATH (ADDRESS)` for the loader.
    let paths = list.split_whitespace().filter(|word| word.starts_with('/'));
    Ok(paths.map(str::to_owned).collect())
}

/// A file that is named by its hash.
struct Blob {
    digest: String,
    bytes: usize,
}

impl Blob {
    fn descriptor(&self, media_type: &str) -> Value {
        let digest = format!("sha256:{}", self.digest);
        json!({ "mediaType": media_type, "digest": digest, "size": self.bytes })
    }

    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.digest)
    }
}

fn add_blob(image: &Root, content: &[u8]) -> Result<Blob> {
    let path = image.write("blobs/sha256/new", content)?;
    let blob = Blob {
        digest: digest(&path)?,
        bytes: content.len(),
    };
    fs::rename(&path, image.path().join(blob.path()))?;
    Ok(blob)
}

fn digest(file: &Path) -> Result<String> {
    let line = output(Command::new("sha256sum").arg(file))?;
    let digest = line.split_whitespace().next();
    Ok(digest.context("sha256sum prints no hash")?.to_owned())
}
