//! The suite "api": the small requests of etcd's API, other than plain puts and gets.

use super::{REST, Scale};
use crate::wide::scenario::{Action, Nodes, Scenario};

pub(super) fn scenarios(scale: Scale) -> Vec<Scenario> {
    vec![
        monitoring(),
        gateway(scale),
        many_leases(scale),
        large_lease(scale),
        renewals_and_expiry(scale),
        locks(),
        watches(scale),
        deletions(scale),
    ]
}

fn monitoring() -> Scenario {
    let mut api = Scenario::new("api", Nodes::Three, "");
    api.prepare(REST);
    api.all([
        ("an idle second", "-op idle -count 5"),
        ("Status", "-op status"),
        ("MemberList", "-op list-members"),
        ("AlarmList", "-op list-alarms"),
        ("GET /health", "-op http -path /health -expect true"),
        ("GET /readyz", "-op http -path /readyz -expect ok"),
        ("GET /livez", "-op http -path /livez -expect ok"),
        ("GET /version", "-op http -path /version -expect etcdserver"),
        ("GET /metrics", "-op http -path /metrics -expect TYPE"),
    ]);
    api
}

fn gateway(scale: Scale) -> Scenario {
    let keys = scale.count(10_000);
    let options = format!(
        "-prefix read/ -keys {keys} -value-size {}",
        scale.bytes(500)
    );
    let mut api = Scenario::new("api, JSON", Nodes::Three, options);
    api.prepare(Action::MarkRevision("{empty}"));
    api.prepare("-op fill");

    let written = |bytes| {
        format!(
            "-prefix write/ -keys 100 -value-size {}",
            scale.bytes(bytes)
        )
    };
    let small = written(256);
    api.row("put, 1 client", format!("-op json-put {small}"));
    api.row(
        "put, 32 clients",
        format!("-op json-put -clients 32 {small}"),
    );
    api.row(
        format!("put of {} bytes, 4 clients", scale.bytes(64 << 10)),
        format!("-op json-put -clients 4 {}", written(64 << 10)),
    );
    api.prepare(REST);

    api.all([
        ("get, 1 client", "-op json-get"),
        ("get, 32 clients", "-op json-get -clients 32"),
        ("connect and get", "-op json-get -clients 4 -reconnect"),
        (
            "range of 10 keys",
            "-op json-list -clients 4 -range-keys 10",
        ),
        ("lease keepalive", "-op json-renew"),
        ("txn", "-op json-txn -clients 8 -prefix txn/ -value-size 1"),
    ]);
    api.row(
        format!("range of {keys} keys"),
        format!("-op json-list -range-keys {keys}"),
    );

    let watches = scale.count(200);
    api.row(
        format!("replay of {keys} events, per event"),
        "-op json-replay -revision {empty}",
    );
    api.row(
        format!("open {watches} watches, per watch"),
        format!("-op json-create-watches -count {watches} {small}"),
    );
    api.row(
        format!("event at {watches} watches, per watch"),
        format!("-op json-watch -count {watches} {small}"),
    );
    api
}

fn many_leases(scale: Scale) -> Scenario {
    let leases = scale.count(5000);
    let title = format!("api, {leases} leases");
    let mut api = Scenario::new(title, Nodes::Three, format!("-count {leases}"));

    api.row("grant and revoke, 1 client", "-op grant-and-revoke");
    api.needed_row("grant, 64 clients", "-op grant -clients 64");
    api.all([
        ("time to live, 1 client", "-op time-to-live"),
        ("time to live, 32 clients", "-op time-to-live -clients 32"),
        ("KeepAliveOnce, 1 client", "-op renew-once"),
        ("KeepAliveOnce, 8 clients", "-op renew-once -clients 8"),
        ("KeepAliveOnce, 64 clients", "-op renew-once -clients 64"),
        ("list", "-op list-leases"),
        ("revoke, 64 clients", "-op revoke -clients 64"),
    ]);
    api
}

fn large_lease(scale: Scale) -> Scenario {
    let keys = scale.count(50_000);
    let options = format!("-keys {keys} -value-size {}", scale.bytes(32));
    let mut api = Scenario::new(
        format!("api, a lease with {keys} keys"),
        Nodes::Three,
        options,
    );

    api.needed_row("fill, per key", "-op fill-lease");
    api.prepare(REST);
    api.all([
        ("time to live", "-op time-to-live"),
        ("time to live with the keys", "-op time-to-live-keys"),
        ("revoke", "-op revoke"),
    ]);
    api
}

fn renewals_and_expiry(scale: Scale) -> Scenario {
    let mut api = Scenario::new("api", Nodes::Three, "");
    for streams in [1, 2, 8, 32] {
        api.row(
            format!(
                "lease renewal at the leader, {}",
                counted(streams, "stream")
            ),
            format!("-op renew-streams -clients {streams}"),
        );
    }

    let leases = scale.count(3000);
    api.row(
        format!("expiry of {leases} leases with a TTL of 5 s"),
        format!("-op expire -clients 64 -prefix expire/ -keys {leases} -value-size 1"),
    );
    api
}

fn locks() -> Scenario {
    let mut api = Scenario::new("api", Nodes::Three, "");
    for contenders in [1, 16, 200] {
        for (name, op) in [
            ("mutex of the Go client", "mutex"),
            ("lock service", "json-lock"),
            ("election service", "json-election"),
        ] {
            api.row(
                format!("{name}, {}", counted(contenders, "contender")),
                format!("-op {op} -clients {contenders}"),
            );
        }
    }
    api
}

fn watches(scale: Scale) -> Scenario {
    let options = format!("-prefix watched/ -value-size {}", scale.bytes(256));
    let mut api = Scenario::new("api", Nodes::Three, options);

    let connections = scale.count(300);
    api.row(
        format!("connect and watch {connections} times, per watch"),
        format!("-op connect-watches -count {connections}"),
    );
    api.row(
        format!("event at {connections} connections, per watch"),
        format!("-op watch -clients {connections} -connections {connections}"),
    );

    let watches = scale.count(5000);
    for (name, op) in [
        ("create one of", "create-watches"),
        ("put and event among", "put-watched"),
        ("cancel one of", "cancel-watches"),
    ] {
        api.row(
            format!("{name} {watches} prefix watches"),
            format!("-op {op} -clients 16 -keys {watches} -value-size 1"),
        );
    }
    api
}

fn deletions(scale: Scale) -> Scenario {
    let mut api = Scenario::new(
        "api",
        Nodes::Three,
        format!("-value-size {}", scale.bytes(100)),
    );
    for keys in [scale.count(100), scale.count(100_000)] {
        let range = format!("-prefix {keys}/ -keys {keys}");
        api.prepare(format!("-op fill {range}"));
        api.prepare(REST);
        api.row(
            format!("delete a prefix of {}", counted(keys, "key")),
            format!("-op delete {range}"),
        );
    }
    api
}

fn counted(count: u32, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}
