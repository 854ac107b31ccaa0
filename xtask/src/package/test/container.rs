//! Tests the container image without a container engine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::super::{Release, output};
use super::nodes;
use crate::local::{LocalCluster, Settings};

/// Limit on the size of the compressed image.
const BYTES_MAX: u64 = 25 << 20;

/// Reads the image in each way in which engines and registries do.
pub(super) fn is_accepted(release: &Release, archive: &Path) -> Result<()> {
    let folder = release.folder.join("image");
    let archive_name = archive.display();
    for image in [
        format!("oci:{}", folder.display()),
        format!("oci-archive:{archive_name}"),
        format!("docker-archive:{archive_name}"),
    ] {
        let about = output(Command::new("skopeo").args(["inspect", "--config", &image]))?;
        let about: Value = serde_json::from_str(&about)?;
        ensure!(
            about.pointer("/config/Entrypoint/0") == Some(&"/usr/bin/raft-kv".into()),
            "{image}: {about}"
        );
    }

    let bytes = fs::metadata(archive)?.len();
    ensure!(
        release.is_test || bytes <= BYTES_MAX,
        "the image has {bytes} bytes, and may have {BYTES_MAX}"
    );
    Ok(())
}

/// Starts two ordinary nodes, and one as an engine starts the container.
pub(super) fn works(release: &Release) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let bundle = folder.path().join("bundle");
    let image = format!(
        "{}:{}",
        release.folder.join("image").display(),
        release.version
    );
    output(
        Command::new("umoci")
            .args(["unpack", "--image", &image])
            .arg(&bundle),
    )?;

    let config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    let process = config
        .get("process")
        .context("config.json has no process")?;
    let id = |name: &str| process.pointer(name).and_then(Value::as_u64);
    let user = id("/user/uid").context("config.json has no user")?;
    let group = id("/user/gid").context("config.json has no group")?;
    let words = |name: &str| -> Vec<&str> {
        let words = process
            .get(name)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        words.filter_map(Value::as_str).collect()
    };

    let variables = words("env");
    let variables: Vec<_> = variables
        .iter()
        .filter_map(|word| word.split_once('='))
        .collect();

    let root = bundle.join("rootfs");
    // An image does not contain this file. The engine adds it.
    fs::write(root.join("etc/hosts"), "127.0.0.1 localhost\n")?;

    let settings = Settings::new(release.binaries.clone(), folder.path(), 3)?;
    let mut cluster = LocalCluster::new(settings)?;
    let list = nodes::by_name(&cluster.bootstrap_list());
    let command = |id: usize| {
        let mut command = Command::new("/usr/sbin/chroot");
        if id == 3 {
            command.arg(format!("--userspec={user}:{group}"));
            command.arg(&root).args(words("args")).env_clear();
            command.envs(variables.iter().copied());
        } else {
            command = Command::new(&release.binaries.server);
            command
                .arg("serve")
                .env("RAFT_KV_DATA_DIR", folder.path().join(id.to_string()));
        }
        command
            .env("RAFT_KV_ID", id.to_string())
            .env("RAFT_KV_CLUSTER", &list);
        Ok(command)
    };

    nodes::start(&mut cluster, command)?;
    nodes::restart_under_load(&mut cluster, command, || Ok(()))?;
    nodes::stop(&mut cluster)
}
