//! Runs the commands of `docs/guide/recipes.md`, with scripts in place of the reader's own
//! programs. Each recipe runs on a good day, and with the failure that it exists for.

use std::fs;
use std::process::Stdio;

use xtask::cargo::workspace_root;
use xtask_process::Process;
use xtask_process::hermetic_command;

use crate::harness::{TestCluster, WAIT_TIMEOUT, binaries, prepared_with_arguments, write_script};

/// Shell functions for the scripts of the tests.
const HELPERS: &str = r#"
await() { until eval "$1"; do sleep 0.1; done; }
calls() { grep -c "$1" ~/calls || true; }
# Prints the key of the holder of a lock, or of its first holder.
holder() { raft-cli locks "$1" | grep -m1 holds | grep -o "$1/[^ ]*"; }
touch ~/calls
"#;

const CRON: &str = "A cron job on one host";
const REBOOT: &str = "Two of ten hosts reboot: a semaphore";
const DEPLOY: &str = "A deploy lock in CI";
const STANDBY: &str = "Active and standby";
const STUCK: &str = "Inspect and release a stuck lock";
const RELOAD: &str = "A configuration file with reload";
const GIT: &str = "Configuration from Git";
const FENCING: &str = "Fencing tokens";

fn page() -> String {
    fs::read_to_string(workspace_root().join("docs/guide/recipes.md")).unwrap()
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
    // A service rejects a configuration with a typo.
    let systemctl = format!("{record}; ! grep -s typo app.conf upstreams.txt");
    write_script(&home.path().join("systemctl"), &systemctl);
    write_script(&home.path().join("report.sh"), &record);
    // A deployment lasts for as long as the file `slow` exists.
    let deploy =
        format!("{record}; while test -e slow; do sleep 0.1; done; echo deployed >> calls");
    write_script(&home.path().join("deploy.sh"), &deploy);
    write_script(
        &home.path().join("scheduler.sh"),
        &format!("{record}; echo $$ >> pids; exec sleep 600"),
    );

    let built = binaries();
    let path = [home.path(), built.server.parent().unwrap()].map(|path| path.display().to_string());
    let script =
        format!("trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT\n{HELPERS}\n{script}");
    let mut bash = hermetic_command("bash");
    bash.args(["-eux", "-c", &script])
        .current_dir(&home)
        .env("HOME", home.path())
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

/// The `sh` blocks of each recipe that has any, with its heading.
fn shell_recipes(page: &str) -> Vec<(&str, Vec<&str>)> {
    let sections = page.split("\n## ");
    let recipes = sections.map(|text| (text.lines().next().unwrap(), blocks(text, "sh")));
    recipes.filter(|(_, blocks)| !blocks.is_empty()).collect()
}

/// Runs a script in which the commands `block1`, `block2` and so on run the blocks of a recipe, as
/// if they were pasted into a shell.
fn test_recipe(heading: &str, script: &str) {
    let page = page();
    let mut recipes = shell_recipes(&page).into_iter();
    let (_, blocks) = recipes.find(|(found, _)| *found == heading).expect(heading);

    let define = |(number, block)| format!("block{number}() {{\n{block}}}\n");
    let functions: String = (1..).zip(blocks).map(define).collect();
    run(&one_node(), &(functions + script));
}

#[test]
fn each_block_of_the_recipes_has_a_test() {
    let page = page();
    let recipes = shell_recipes(&page).into_iter();
    let counts: Vec<_> = recipes
        .map(|(heading, blocks)| (heading, blocks.len()))
        .collect();
    let tested = [
        (CRON, 2),
        (REBOOT, 2),
        (DEPLOY, 3),
        (STANDBY, 1),
        (STUCK, 1),
        (RELOAD, 2),
        (GIT, 2),
        (FENCING, 1),
    ];
    assert_eq!(counts, tested);
}

#[test]
fn a_cron_job_neither_overlaps_nor_repeats_and_reports_an_outage() {
    test_recipe(
        CRON,
        "block1; block2; block2
        test $(calls report.sh) = 2

        raft-cli lock report --lease $(raft-cli lease grant 1h)
        block1 || test $? = 124
        (RAFT_ENDPOINTS=127.0.0.1:1 RAFT_TIMEOUT=100ms block2) && exit 1
        test $(calls report.sh) = 2",
    );
}

#[test]
fn hosts_that_never_return_from_a_reboot_keep_their_slots() {
    test_recipe(
        REBOOT,
        r#"mkdir a b c
        (cd a; block1; block1)
        (cd b; block1)
        (cd c; block1) &
        await 'raft-cli locks reboot | grep waits'
        test $(calls reboot) = 3
        # No test can wait for it, but the slots last for a year.
        raft-cli -o json lease show $(cat a/reboot.lease) | grep '"ttl_ms":31622400000'

        # An operator gives up on one host, and the other host returns.
        raft-cli lease revoke $(cat a/reboot.lease)
        wait $!
        (cd b; block2; block2)
        (cd a; block1)
        test $(calls reboot) = 5"#,
    );
}

#[test]
fn deployments_under_the_lock_do_not_overlap_and_stop_when_it_is_lost() {
    test_recipe(
        DEPLOY,
        "touch slow
        block1 & first=$!
        await 'test $(calls deploy.sh) = 1'
        block1 & second=$!
        await 'raft-cli locks deploy | grep waits'
        test $(calls deploy.sh) = 1

        raft-cli delete $(holder deploy)
        wait $first && exit 1
        rm slow
        wait $second
        test $(calls deployed) = 1",
    );
}

#[test]
fn a_job_with_several_steps_fails_if_it_loses_its_lease_or_its_lock() {
    test_recipe(
        DEPLOY,
        r#"block2; block3
        test $(calls deployed) = 1

        for mishap in 'lease revoke ${key#*/}' 'delete $key'; do
            touch slow; : > calls
            (block2; block3) &
            await 'test $(calls deploy.sh) = 1'
            key=$(holder deploy)
            eval "raft-cli $mishap"
            rm slow
            wait $! && exit 1
        done

        # The job loses its lock between two steps.
        eval "$(declare -f block2 | sed '/TOKEN=/a raft-cli delete $(holder deploy);')"
        : > calls
        (block2) && exit 1
        test $(calls deploy.sh) = 0
        key=$(holder deploy)
        raft-cli lease revoke ${key#*/}
        raft-cli lock deploy --try -- true"#,
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn the_next_job_waits_for_a_step_that_outlasts_its_lease() {
    test_recipe(
        DEPLOY,
        r#"touch slow
        (eval "$(declare -f block2 | sed 's/grant 1h/grant 5s/')"; block2; block3) & first=$!
        await 'test $(calls deploy.sh) = 1'
        (block2; block3) & second=$!
        await 'raft-cli locks deploy-step | grep waits'
        test $(calls deploy.sh) = 1

        rm slow
        wait $first && exit 1
        wait $second"#,
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_standby_replaces_a_dead_active_instance() {
    test_recipe(
        STANDBY,
        "block1; active=$!
        await 'test $(calls scheduler.sh) = 1'
        block1
        await 'raft-cli locks scheduler | grep waits'
        test $(calls scheduler.sh) = 1
        before=$(raft-cli -o json elect --observe scheduler --once)

        kill -KILL $active
        await 'test $(calls scheduler.sh) = 2'
        ! kill -0 $(head -1 pids) || grep zombie /proc/$(head -1 pids)/status
        test $(raft-cli -o json elect --observe scheduler --once) != $before
        raft-cli elect --observe scheduler --once | grep -F $(hostname):8080",
    );
}

#[test]
fn a_stuck_lock_is_released_and_its_holder_cannot_take_it_again() {
    test_recipe(
        STUCK,
        r#"lease=$(raft-cli lease grant 1h)
        raft-cli lock nightly --lease $lease
        eval "$(declare -f block1 | sed s/3a/$lease/)"
        block1
        raft-cli lock nightly --try -- true
        raft-cli lock nightly --lease $lease --try || test $? = 3
        test -z "$(holder nightly)""#,
    );
}

#[test]
fn a_rejected_configuration_is_replaced_by_its_correction() {
    test_recipe(
        RELOAD,
        r#"block1 2>> log; block2 2>> log
        await 'test $(calls "reload app") = 1 -a $(calls "reload proxy") = 1'
        grep 'workers = 4' app.conf
        grep 10.0.0.7 upstreams.txt

        raft-cli put app.conf typo
        await 'grep "^app has not loaded revision" log'
        raft-cli put app.conf corrected
        await 'grep corrected app.conf'

        # Another host begins, and leaves the configuration as it is.
        mkdir other; cd other; block1; await 'grep corrected app.conf'; cd ..

        raft-cli put upstreams/a typo
        await 'grep "^proxy has not loaded revision" log'
        raft-cli put upstreams/a corrected
        await 'grep corrected upstreams.txt'"#,
    );
}

#[test]
fn a_sync_from_git_finds_drift_without_printing_secrets_and_needs_all_submodules() {
    test_recipe(
        GIT,
        r#"mkdir -p config/db config/shared
        echo x > config/db/url; echo y > config/shared/a
        block1; block2
        test "$(raft-cli get -n app/db/url | wc -c)" -eq 1

        raft-cli put app/db/url hunter2
        block2 &> log && exit 1 || test $? = 4
        block1 &>> log
        test $(grep -c '^change.app/db/url' log) = 2
        grep hunter2 log && exit 1

        rm config/shared/a
        block1 && exit 1
        raft-cli get app/shared/a"#,
    );
}

#[test]
fn a_fencing_token_rejects_the_write_of_a_former_holder() {
    test_recipe(
        FENCING,
        r#"block1
        test $(raft-cli get version) = 7

        former=$(raft-cli lock deploy -- sh -c 'echo "$RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN"')
        raft-cli put version 6 --if-lock $former || test $? = 4
        test $(raft-cli get version) = 7"#,
    );
}

#[test]
#[ignore = "needs python3"]
fn the_python_recipe_keeps_its_lease_while_it_waits_and_stops_when_it_is_lost() {
    let cluster = one_node();
    let python_code = blocks(&page(), "python")[0]
        .replace("127.0.0.1:7101", &address(&cluster))
        .replace("TTL = 30", "TTL = 6")
        .replace(
            r#"holds the lock.")"#,
            r#"holds the lock."); time.sleep(int(sys.argv[1]))"#,
        );
    let script = format!(
        "cat > lock.py << 'END'\n{python_code}END
        export no_proxy='*'
        python3 -u lock.py 0 | grep 'holds the lock'

        lease=$(raft-cli lease grant 1h)
        raft-cli lock deploy --lease $lease --try
        python3 -u lock.py 600 &> output &
        await 'raft-cli locks deploy | grep waits'
        sleep 7
        grep holds output && exit 1
        raft-cli lease revoke $lease
        await 'grep holds output'

        key=$(holder deploy)
        raft-cli lease revoke ${{key#*/}}
        wait $! && exit 1
        grep 'may be lost' output"
    );
    run(&cluster, &script);
}
