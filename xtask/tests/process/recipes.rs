//! Runs the commands of `docs/recipes.md`, with scripts in place of the reader's own programs.

use std::fs;
use std::process::Stdio;

use xtask::cargo::workspace_root;
use xtask_process::Process;
use xtask_process::hermetic_command;

use crate::harness::{TestCluster, WAIT_TIMEOUT, binaries, prepared_with_arguments, write_script};

/// The heading of each recipe with `sh` blocks, and the script that tests it. There, `BLOCK1`
/// stands for the first block, and so on. The reader's programs append their calls to the file
/// `calls`.
const TESTS: [(&str, &str); 8] = [
    (
        "A cron job on one host",
        "BLOCK1 BLOCK2 BLOCK2 test $(grep -c report.sh calls) = 2",
    ),
    (
        "Two of ten hosts reboot: a semaphore",
        "mkdir a b
        cd a; BLOCK1 BLOCK1 cd ../b; BLOCK1
        test $(grep -c 'systemctl reboot' ../calls) = 3
        test $(raft-cli lock reboot --limit 2 --try -- true || echo $?) = 124
        BLOCK2 BLOCK2
        test $(raft-cli locks reboot | grep -c holds) = 1",
    ),
    (
        "A deploy lock in CI",
        "BLOCK1 BLOCK2 grep 'deploy  holds' calls
        raft-cli lock deploy --try -- true",
    ),
    (
        "Active and standby",
        "BLOCK1 BLOCK1
        until raft-cli locks scheduler | grep waits && grep scheduler.sh calls; do sleep 0.1; done
        test $(grep -c scheduler.sh calls) = 1
        raft-cli elect --observe scheduler --once | grep -F $(hostname):8080",
    ),
    (
        "Inspect and release a stuck lock",
        "raft-cli put nightly/3a web1 --ttl 1h
        BLOCK1 raft-cli lock nightly --try -- true",
    ),
    (
        "A configuration file with reload",
        "BLOCK1 BLOCK2
        until grep 'reload app' calls && grep 'reload proxy' calls; do sleep 0.1; done
        grep 'workers = 4' app.conf
        grep 10.0.0.7 upstreams.txt",
    ),
    (
        "Configuration from Git",
        "mkdir -p config/db; printf x > config/db/url
        BLOCK1 BLOCK2 test $(raft-cli get app/db/url) = x",
    ),
    ("Fencing tokens", "BLOCK1 test $(raft-cli get version) = 7"),
];

fn page() -> String {
    fs::read_to_string(workspace_root().join("docs/recipes.md")).unwrap()
}

/// Returns the content of each block of a language.
fn blocks<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    text.split(&format!("```{language}\n"))
        .skip(1)
        .map(|rest| rest.split_once("```").expect("a block has an end").0)
        .collect()
}

fn one_node() -> TestCluster {
    let mut cluster = prepared_with_arguments(1, Vec::new());
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    cluster
}

/// Runs a script in a new directory, until its first error.
fn run(cluster: &TestCluster, script: &str) {
    let home = tempfile::tempdir().unwrap();
    let record = format!(r#"echo "${{0##*/}} $*" >> {}/calls"#, home.path().display());
    write_script(&home.path().join("systemctl"), &record);
    write_script(&home.path().join("report.sh"), &record);
    write_script(&home.path().join("deploy.sh"), "raft-cli locks > calls");
    write_script(
        &home.path().join("scheduler.sh"),
        &format!("{record}; exec sleep 600"),
    );

    let built = binaries();
    let path = [home.path(), built.server.parent().unwrap()].map(|path| path.display().to_string());
    let script = format!("trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT\n{script}");
    let mut bash = hermetic_command("bash");
    bash.args(["-eux", "-c", &script])
        .current_dir(&home)
        .env(
            "PATH",
            format!("{}:{}", path.join(":"), std::env::var("PATH").unwrap()),
        )
        .env("RAFT_ENDPOINTS", address(cluster))
        .env("RAFT_TIMEOUT", "60s")
        .stdin(Stdio::null());

    let status = Process::start(&mut bash)
        .unwrap()
        .wait(WAIT_TIMEOUT)
        .unwrap();
    assert!(status.success(), "{script}");
}

fn address(cluster: &TestCluster) -> String {
    let leader: serde_json::Value =
        serde_json::from_str(&cluster.cli(&["-o", "json", "leader"])).unwrap();
    leader["address"].as_str().unwrap().to_owned()
}

#[test]
fn the_shell_recipes_work() {
    let cluster = one_node();
    let page = page();
    for section in page
        .split("\n## ")
        .filter(|section| section.contains("```sh\n"))
    {
        let heading = section.lines().next().unwrap();
        let (_, test) = TESTS
            .iter()
            .find(|(tested, _)| *tested == heading)
            .expect(heading);

        let mut script = (*test).to_owned();
        for (number, block) in (1..).zip(blocks(section, "sh")) {
            let placeholder = format!("BLOCK{number}");
            assert!(
                script.contains(&placeholder),
                "{heading} has an untested block"
            );
            script = script.replace(&placeholder, block);
        }
        run(&cluster, &script);
    }
}

#[test]
#[ignore = "needs python3"]
fn the_python_recipe_waits_for_a_lock_of_raft_cli() {
    let cluster = one_node();
    let python_code = blocks(&page(), "python")[0].replace("127.0.0.1:7101", &address(&cluster));
    let script = format!(
        "cat > lock.py << 'END'\n{python_code}END
        lease=$(raft-cli lease grant 1h)
        raft-cli lock deploy --lease $lease
        no_proxy='*' python3 -u lock.py > output &
        until raft-cli locks deploy | grep waits; do sleep 0.1; done
        test ! -s output
        raft-cli lock deploy --lease $lease --release
        wait $!
        grep 'holds the lock' output
        raft-cli lock deploy --try -- true"
    );
    run(&cluster, &script);
}
