//! Measures and kills clusters of replicated SQLite. The README has the method and the results.

mod clients;
mod cluster;
mod disk;
mod disk_full;
mod import_export;
mod inserts;
mod kills;
mod large_database;
mod load;
mod node;

use std::path::Path;
use std::{env, fs, process};

use anyhow::{Context, Result, bail};

const USAGE: &str = "\
Usage: cargo xtask bench sqlite MODE

Modes:
  inserts [OLD] Inserts per second, compared with hiqlite or with an earlier build of this program
  file          A file of 1 GiB becomes a cluster, and a file again; needs 10 GiB of disk
  large [SEED]  Disk space, restarts and catching up with a database of 1 GiB; needs 5 GiB of disk
  kills [SEED]  200 kills and power cuts under load, then a check of every row; needs root
  full [SEED]   Full disks under load, then a check of every row; needs root";

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match arguments[..] {
        ["node", id, dir, ports, settings] => node::run(id.parse()?, dir, ports, settings),
        ["inserts"] => in_new_dir(|dir| inserts::run(dir, "hiqlite", &inserts::hiqlite_node()?)),
        ["inserts", old] => in_new_dir(|dir| inserts::run(dir, "earlier", Path::new(old))),
        ["file"] => in_new_dir(import_export::run),
        ["large", ref seed @ ..] => in_new_dir(|dir| large_database::run(dir, random(seed)?)),
        ["kills", ref seed @ ..] => {
            disk::enter_namespace()?;
            in_new_dir(|dir| kills::run(dir, random(seed)?))
        }
        ["full", ref seed @ ..] => {
            disk::enter_namespace()?;
            in_new_dir(|dir| disk_full::run(dir, random(seed)?))
        }
        ["--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        _ => bail!("expected a mode\n\n{USAGE}"),
    }
}

/// Runs a mode in a new directory, which stays only after a failure. It is in `target`, because the
/// directory for temporary files may be in memory, where a sync costs nothing.
fn in_new_dir(mode: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let dir = env::current_dir()?.join(format!("target/bench/sqlite-{}", process::id()));
    mode(&dir)
        .with_context(|| format!("failed; the data and the logs are in {}", dir.display()))?;
    Ok(fs::remove_dir_all(dir)?)
}

fn random(arguments: &[&str]) -> Result<fastrand::Rng> {
    let seed = match arguments {
        [] => fastrand::u64(..),
        [seed] => seed.parse().context("the seed must be a number")?,
        _ => bail!("too many arguments\n\n{USAGE}"),
    };
    println!("seed {seed}");
    Ok(fastrand::Rng::with_seed(seed))
}
