//! Runs a linter and a type check on the scripts of the demo and the web UI.
//!
//! `xtask/js` names the tools and has their settings. Browsers run the scripts as they are, so
//! nothing else needs these tools.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::workspace_root;
use crate::checks::needs;

/// The folders with scripts. `xtask/js/tsconfig.json` names them too.
const FOLDERS: [&str; 2] = ["xtask/cluster/src/demo/page", "raft-kv/node/http/src"];

pub(super) fn check() -> Result<()> {
    if !needs::are_met("the checks of the scripts", "npm")? {
        return Ok(());
    }

    // Install the tools under `target`, where no other check looks for sources.
    let root = workspace_root();
    let tools = root.join("target/js");
    fs::create_dir_all(&tools).with_context(|| format!("cannot make {}", tools.display()))?;
    for file in ["package.json", "package-lock.json"] {
        fs::copy(root.join("xtask/js").join(file), tools.join(file))
            .with_context(|| format!("cannot copy xtask/js/{file}"))?;
    }
    let install = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
    run(Path::new("npm"), &install, &tools)?;

    let programs = tools.join("node_modules/.bin");
    let lint = [&["--config", "xtask/js/oxlintrc.json"][..], &FOLDERS].concat();
    run(&programs.join("oxlint"), &lint, &root)?;
    run(&programs.join("tsc"), &["--project", "xtask/js"], &root)
}

fn run(program: &Path, arguments: &[&str], folder: &Path) -> Result<()> {
    let shown = format!("{} {}", program.display(), arguments.join(" "));
    println!("   {shown}");

    let mut command = Command::new(program);
    let status = command.args(arguments).current_dir(folder).status();
    let status = status.with_context(|| format!("cannot run `{shown}`"))?;
    ensure!(status.success(), "`{shown}` ended with {status}");
    Ok(())
}
