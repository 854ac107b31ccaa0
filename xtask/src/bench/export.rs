//! `cargo xtask bench export`: the time and the memory of `raft-cli export` and `import`.
//!
//! It fills one cluster, exports the keys, and imports them into another. Then it checks with
//! `range` that the second cluster has the keys and values that it has generated.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use serde_json::{Value, json};
use xtask_process::{Process, usage};

use crate::cargo::{self, Binaries};
use crate::local::{Client, Echo, LocalCluster, Settings, free_ports};

const NODES: u8 = 3;
/// How long a cluster may take to start, and to answer a request.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to look at the memory of a command, and whether it has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Measure `raft-cli export` and `import` with clusters of three nodes
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench export", no_binary_name = true)]
struct Options {
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: usize,
    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    value_size: usize,
    /// Use raft-kv and raft-cli from this directory [default: a release build]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Runs the benchmark with these options, and prints its table.
pub(super) fn run(options: &[String]) -> Result<()> {
    let options = Options::parse_from(options);
    let root = cargo::workspace_root();
    let binaries = match &options.programs {
        Some(dir) => Binaries::in_folder(&root.join(dir))?,
        None => Binaries::build_shipped(true)?,
    };

    // Not in /tmp, where syncs may cost nothing.
    let parent = root.join("target/bench");
    fs::create_dir_all(&parent)?;
    let dir = tempfile::tempdir_in(parent)?;
    let generated = dir.path().join("generated.jsonl");
    let exported = dir.path().join("exported.jsonl");

    let records = generate(&options);
    let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
    fs::write(&generated, lines)?;

    let source = start(&binaries, dir.path().join("source"))?;
    measure(&mut import(&source, &generated)?)?;
    let mut export = client(&source).command();
    let export = measure(export.arg("export").stdout(File::create(&exported)?))?;
    drop(source);

    let target = start(&binaries, dir.path().join("target"))?;
    let first_import = measure(&mut import(&target, &exported)?)?;
    let second_import = measure(&mut import(&target, &exported)?)?;
    verify(&client(&target), &records)?;

    let (keys, size) = (options.keys, options.value_size);
    println!("{keys} keys with values of {size} bytes arrived unchanged.\n");
    println!("| command | time | peak memory |\n| --- | ---: | ---: |");
    export.print("export");
    first_import.print("import into an empty cluster");
    second_import.print("the same import again");
    Ok(())
}

/// Keys and values in their JSON form, in the order of the keys. Every tenth value is binary.
fn generate(options: &Options) -> Vec<Value> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut letters = |count| -> String { (0..count).map(|_| random.alphanumeric()).collect() };

    let record = |number: usize| {
        let value = if number.is_multiple_of(10) {
            // Four letters are three bytes. The first bytes are 0xff, which is not UTF-8.
            let rest = letters(options.value_size.saturating_sub(3) / 3 * 4);
            json!({ "base64": format!("////{rest}") })
        } else {
            json!(letters(options.value_size))
        };
        json!({ "key": format!("bench/{number:012}"), "value": value })
    };
    (0..options.keys).map(record).collect()
}

fn start(binaries: &Binaries, data_dir: PathBuf) -> Result<LocalCluster> {
    fs::create_dir_all(&data_dir)?;
    let mut cluster = LocalCluster::new(Settings {
        binaries: binaries.clone(),
        data_dir,
        nodes: NODES,
        ports: free_ports(NODES.into())?,
        serve_arguments: Vec::new(),
        forwarded: false,
        echo: Echo::Files,
    })?;

    cluster.start_all()?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    Ok(cluster)
}

fn client(cluster: &LocalCluster) -> Client {
    cluster.client().with_timeout(WAIT_TIMEOUT)
}

fn import(cluster: &LocalCluster, file: &Path) -> Result<Command> {
    let mut command = client(cluster).command();
    command.arg("import").stdin(File::open(file)?);
    command.stdout(Stdio::null());
    Ok(command)
}

/// What a command has cost.
struct Cost {
    time: Duration,
    peak_kib: u64,
}

impl Cost {
    fn print(&self, command: &str) {
        let seconds = self.time.as_secs_f64();
        let mib = self.peak_kib.div_ceil(1024);
        println!("| {command} | {seconds:.2} s | {mib} MiB |");
    }
}

/// Runs a command, which must succeed.
fn measure(command: &mut Command) -> Result<Cost> {
    let started = Instant::now();
    let mut process = Process::start(command.stderr(Stdio::inherit()))?;

    // The system forgets the peak when the process ends.
    let mut peak_kib = None;
    let status = loop {
        peak_kib = usage::peak_resident_kib(process.id()).ok().or(peak_kib);
        match process.reap()? {
            Some(status) => break status,
            None => thread::sleep(POLL_INTERVAL),
        }
    };

    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(Cost {
        time: started.elapsed(),
        peak_kib: peak_kib.context("cannot read the memory of raft-cli; this needs Linux")?,
    })
}

/// Checks that the cluster has exactly these keys and values.
fn verify(client: &Client, records: &[Value]) -> Result<()> {
    let listed = client.json(&["range", "--prefix", ""])?;
    let kvs = listed.get("kvs").and_then(Value::as_array);
    let kvs = kvs.context("`range` printed no list of keys")?;

    let (found, expected) = (kvs.len(), records.len());
    ensure!(found == expected, "there are {found} keys, not {expected}");
    for (kv, record) in kvs.iter().zip(records) {
        let is_equal = |field| kv.get(field) == record.get(field);
        ensure!(
            is_equal("key") && is_equal("value"),
            "expected {record}, but found {kv}"
        );
    }
    Ok(())
}
