//! The suites "values", "keys", "big" and "join": one node with much data.

use super::{REST, Scale, shell};
use crate::wide::scenario::{Action, Command, Nodes, Scenario, Stop};

/// Charges a row for the work that its writes leave to the background. It also adds idle work, so
/// it suits only rows that take seconds of CPU time.
const SETTLE: &str = "-settle 1.5s";

const RANDOM_GET: (&str, &str) = ("random get, 8 clients", "-op get -clients 8");
const ALL_PAGES: (&str, &str) = ("all in pages of 10000", "-op all-pages -range-keys 10000");

pub(super) fn values(scale: Scale, usual_kib: u32) -> Scenario {
    const TOTAL_KIB: u32 = 100 << 10;

    let bytes = scale.bytes(usual_kib << 10);
    let puts = scale.count(TOTAL_KIB / usual_kib);
    let keys = (puts / 4).clamp(1, 500);
    let options = format!("-clients 16 -keys {keys} -value-size {bytes}");
    let mut values = Scenario::new(format!("values, {bytes} bytes"), Nodes::One, options);

    values.needed_row("put", format!("-op put-series -count {puts} {SETTLE}"));
    values.row("get", "-op get");
    values
}

/// Returns a scenario whose loads use this many keys with the prefix `data/`.
fn with_keys(suite: &str, keys: u32, bytes: u32) -> Scenario {
    Scenario::new(
        format!("{suite}, {keys} of {bytes} bytes"),
        Nodes::One,
        format!("-prefix data/ -keys {keys} -value-size {bytes}"),
    )
}

fn overwrite_a_fifth(scenario: &mut Scenario, keys: u32) {
    scenario.prepare(format!("-op fill -keys {}", keys.div_ceil(5)));
}

/// The name and the options of the row that lists the start of the keys.
fn short_list(keys: u32) -> (&'static str, String) {
    let options = format!("-op list -range-keys {}", keys.min(1000));
    ("a range of up to 1000 keys", options)
}

pub(super) fn keys(scale: Scale, usual_keys: u32, usual_revisions: u32) -> Scenario {
    let keys = scale.count(usual_keys);
    let mut scenario = with_keys("keys", keys, scale.bytes(100));
    scenario.needed_row("fill, per key", "-op fill");
    scenario.prepare(Action::MarkRevision("{past}"));
    overwrite_a_fifth(&mut scenario, keys);

    add_replays(
        &mut scenario,
        scale.count(usual_revisions),
        scale.count(1000),
    );
    add_reads(&mut scenario, keys);
    add_commands(&mut scenario, keys);
    scenario
}

/// Adds puts to other keys, and the rows that replay them.
fn add_replays(scenario: &mut Scenario, revisions: u32, keys: u32) {
    let history = format!("-prefix history/ -keys {keys} -count {revisions}");
    scenario.prepare(Action::MarkRevision("{history}"));
    scenario.prepare(format!("-op put-series -clients 250 {history}"));
    scenario.prepare(REST);

    for (name, op) in [
        ("replay of", "replay"),
        ("replay with prev_kv of", "replay-previous"),
        ("replay of one key in", "replay-key"),
    ] {
        scenario.row(
            format!("{name} {revisions} revisions"),
            format!("-op {op} -revision {{history}} {history}"),
        );
    }
}

fn add_reads(scenario: &mut Scenario, keys: u32) {
    scenario.all([
        ("last 10 keys", "-op last -range-keys 10"),
        ("newest 10 by mod revision", "-op newest -range-keys 10"),
        ("filter by min mod revision", "-op filter"),
    ]);

    let (short_name, short_options) = short_list(keys);
    let whole_list = format!("-op list -range-keys {keys}");
    let reads = [
        ("count only", "-op count"),
        ("first 10 keys", "-op first-page -range-keys 10"),
        ("keys only", "-op list-keys"),
        (short_name, &short_options),
        ("all in one response", &whole_list),
        RANDOM_GET,
        ALL_PAGES,
    ];
    scenario.all(reads);
    for (name, options) in reads {
        scenario.row(
            format!("past revision, {name}"),
            format!("{options} -revision {{past}}"),
        );
    }

    scenario.row("GET /metrics", "-op http -path /metrics -expect TYPE");
}

fn add_commands(scenario: &mut Scenario, keys: u32) {
    const JSON_KEY: &str = "\"key\":";

    for (name, raft_cli, etcdctl, text_of_each_key) in [
        (
            "export",
            "export --prefix data/",
            "get --prefix data/ -w json",
            JSON_KEY,
        ),
        (
            "export --rev",
            "export --prefix data/ --rev {past}",
            "get --prefix data/ -w json --rev {past}",
            JSON_KEY,
        ),
        (
            "range",
            "range --prefix data/",
            "get --prefix data/",
            "data/",
        ),
        ("ls", "ls data/", "get --prefix data/ --keys-only", "data/"),
    ] {
        let list = Command::own_tools((raft_cli, text_of_each_key), (etcdctl, text_of_each_key));
        scenario.row(name, list.matches(keys));
    }

    let count = Command::own_tools(
        ("range --prefix data/ --count", &format!("{keys}\n")),
        (
            "get --prefix data/ --count-only -w fields",
            &format!("\"Count\" : {keys}\n"),
        ),
    );
    scenario.all([
        ("range --count", count),
        ("check", shell::check()),
        ("etcdctl endpoint hashkv", shell::hashkv()),
    ]);
}

/// The number of keys, and the size of their values, for 500 MB at the usual scale.
fn big_data(scale: Scale) -> (u32, u32) {
    (scale.count(125_000), scale.bytes(4000))
}

pub(super) fn big(scale: Scale) -> Scenario {
    let (keys, bytes) = big_data(scale);
    let mut big = with_keys("big", keys, bytes);
    big.needed_row("fill, per key", format!("-op fill {SETTLE}"));
    big.prepare(REST);

    for (signal, stop) in [("SIGKILL", Stop::Sigkill), ("SIGTERM", Stop::Sigterm)] {
        let name = format!("start after {signal}, until a read");
        // The later rows find other caches after a restart, so they need it.
        big.needed_row(name, Action::Restart { stop, keys });
    }
    big.all([RANDOM_GET, ALL_PAGES]);
    big.all([short_list(keys)]);
    big.all([
        ("etcdctl snapshot save", shell::snapshot_save()),
        ("check", shell::check()),
        ("etcdctl endpoint hashkv", shell::hashkv()),
    ]);

    overwrite_a_fifth(&mut big, keys);
    big.prepare(REST);
    big.prepare(Action::MarkRevision("{now}"));
    let compact = Command::etcdctl("compact --physical {now}", "compacted revision");
    big.needed_row("etcdctl compact --physical", compact.once());
    big.needed_row("etcdctl defrag, with a fifth to free", shell::defrag());
    big.row("etcdctl defrag, with nothing to free", shell::defrag());

    let delete = Command::etcdctl("del --prefix data/", &format!("{keys}\n"));
    big.row("etcdctl del --prefix", delete.once());
    big
}

pub(super) fn join(scale: Scale) -> Scenario {
    let (keys, bytes) = big_data(scale);
    let mut join = with_keys("join", keys, bytes);
    join.prepare("-op fill");
    join.prepare(REST);
    join.row("a new member catches up", Action::Join { keys });
    join
}
