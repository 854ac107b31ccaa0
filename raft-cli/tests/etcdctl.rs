//! Commands as a user of `etcdctl` types them.

use crate::common::{World, alone, command, words};

#[test]
fn common_spellings_work() {
    let world = World::new(1);
    world.shell(&[], "put app/a 1\nput b 2").exits(0);

    for (line, output) in [
        ("get app/ --prefix --keys-only", "app/a\n"),
        ("get --prefix --count-only app/", "1\n"),
        ("get a z", "app/a\t1\nb\t2\n"),
        ("get b --command-timeout=1m30s -w simple", "2\n"),
        ("put b 3 --prev-kv", "OK 4\n2\n"),
    ] {
        world.cli(&words(line)).ok(output);
    }
    world
        .cli(&["get", "", "--prefix", "--keys-only"])
        .ok("app/a\nb\n");

    let lease = world.cli(&words("lease grant 60")).out;
    let shown = world.cli(&["lease", "timetolive", lease.trim()]).out;
    assert!(shown.starts_with("ttl\t60s\n"), "{shown}");

    let url = format!("--endpoints=http://{}", world.endpoints());
    world.cli(&[&url, "get", "b"]).ok("3\n");
}

#[test]
fn other_spellings_name_their_equivalent() {
    for (line, equivalent) in [
        ("endpoint health", "use `health`"),
        ("endpoint status --cluster", "use `status`"),
        ("auth enable", "use `access close`"),
        ("check perf", "use `bench`"),
        ("role grant-permission r read k", "role allow"),
        ("get a --from-key", "range --from"),
        ("get a --consistency=s", "--stale"),
        ("--cacert ca.crt get a", "--tls-dir"),
        ("--endpoints https://a:1 get a", "--tls-dir"),
        ("lock job echo held", "put -- before it"),
    ] {
        let ran = alone(&words(line));
        ran.fails(2).says(equivalent);
        assert!(!ran.err.contains("similar"), "{}", ran.err);
    }
}

#[test]
fn a_similar_mistake_keeps_its_own_tip() {
    alone(&words("range --keys")).says("--keys-only");
    alone(&words("export auth")).says("--prefix auth");
    alone(&words("export lock")).says("--prefix lock");
}

#[test]
fn no_tip_turns_an_unknown_option_into_a_value() {
    let ran = alone(&words("put k v --ignore-lease"));
    assert!(
        !ran.fails(2).err.contains("-- --ignore-lease"),
        "{}",
        ran.err
    );
}

#[test]
fn a_transaction_can_report_a_false_condition_by_its_exit_status() {
    let world = World::new(1);
    let create = r#"{"if":[{"key":"a","exists":false}],"then":[{"put":"a","value":"1"}]}"#;
    for (line, status) in [("txn --exit-code", 0), ("txn --exit-code", 4), ("txn", 0)] {
        world.run(command().args(words(line)), create).exits(status);
    }
}
