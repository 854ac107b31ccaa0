//! Chooses the medians for the charts of `docs/reference/performance.md`. There is no chart of the
//! loads unless the table has all of them.

use super::generators::{P99, RATE, SERVER_CPU_TIME};
use super::locks::{Contention, DISTANT, NEAR, ROUND_TRIPS};
use super::svg::{Bars, Better, Chart, Row};
use super::{Load, ROUND_TRIPS_MS};
use crate::cluster::Side;
use crate::failover::{ETCD_API, Fault, OWN_PROTOCOL};
use crate::table::Table;

/// Puts and gets per second, through both protocols.
pub(super) fn rates(table: &Table) -> Option<Chart> {
    let cell = |own: Load, load: Load| {
        Some(Bars {
            own_protocol: Some(table.median(&own.title(), Side::RaftKv, RATE)?),
            ..bars(table, &load.title(), RATE)?
        })
    };
    let writes = Row {
        label: "writes".into(),
        cells: vec![
            cell(Load::OwnPut64, Load::Put64)?,
            cell(Load::OwnPut1, Load::Put1)?,
        ],
    };
    let reads = Row {
        label: "linearizable reads".into(),
        cells: vec![
            cell(Load::OwnGet64, Load::Get64)?,
            cell(Load::OwnGet1, Load::Get1)?,
        ],
    };

    Some(Chart {
        title: "Operations per second",
        columns: vec!["64 clients".into(), "1 client".into()],
        rows: vec![writes, reads],
        note: "Own protocol: raft-kv's Rust client, at the leader. etcd API and etcd: etcd's Go client, at all nodes.",
    })
}

/// CPU time and tail latency through etcd's API.
pub(super) fn costs(table: &Table) -> Option<Chart> {
    use Load::{Get1, Get64, Put1, Put64, PutLarge, Range, Renew, Txn64, Watch};

    let mut rows = Vec::new();
    for load in [
        Put64, Txn64, Put1, Get64, Get1, Range, Watch, Renew, PutLarge,
    ] {
        let label = load.title();
        let cells = vec![
            bars(table, &label, SERVER_CPU_TIME)?,
            bars(table, &label, P99)?,
        ];
        rows.push(Row { label, cells });
    }

    Some(Chart {
        title: "Processor time and tail latency: lower is better",
        columns: vec![
            "processor µs per operation".into(),
            "p99 of the latency, ms".into(),
        ],
        rows,
        note: "etcd's Go client drives both sides. The CPU time is that of all nodes together.",
    })
}

/// Rates and a latency with each round trip between the nodes.
pub(super) fn distance(table: &Table) -> Option<Chart> {
    let row = |label: &str, load: Load, column| {
        let cells = ROUND_TRIPS_MS.map(|ms| bars(table, &load.title_at(ms), column));
        Some(Row {
            label: label.into(),
            cells: cells.into_iter().collect::<Option<_>>()?,
        })
    };

    Some(Chart {
        title: "With a distance between the nodes",
        columns: ROUND_TRIPS_MS
            .map(|ms| format!("round trip of {ms} ms"))
            .into(),
        rows: vec![
            row("writes per second, 64 clients", Load::Put64, RATE)?,
            row(
                "reads per second, linearizable, 64 clients",
                Load::Get64,
                RATE,
            )?,
            row(
                "renewal of a lease, p99 in ms, lower is better",
                Load::Renew,
                P99,
            )?,
        ],
        note: "A proxy delays the data between the nodes. etcd's Go client reaches each node without a delay.",
    })
}

/// The longest pause in writes during each fault that was measured.
pub(crate) fn pauses(table: &Table) -> Option<Chart> {
    let row = |fault: Fault| {
        let label = fault.title();
        let bars = Bars {
            own_protocol: Some(table.median(&label, Side::RaftKv, OWN_PROTOCOL)?),
            etcd_api: table.median(&label, Side::RaftKv, ETCD_API)?,
            etcd: table.median(&label, Side::Etcd, ETCD_API)?,
            zookeeper: None,
            better: Better::Lower,
        };
        Some(Row {
            label,
            cells: vec![bars],
        })
    };

    // The other faults are about the number of pauses.
    let faults = [
        Fault::Kill,
        Fault::Freeze,
        Fault::FreezePreferred,
        Fault::Restart,
        Fault::RollingRestart,
        Fault::LargePackets,
    ];
    let rows: Vec<Row> = faults.into_iter().filter_map(row).collect();
    if rows.is_empty() {
        return None;
    }
    Some(Chart {
        title: "Pauses under faults: lower is better",
        columns: vec!["longest time without an acknowledged write, ms".into()],
        rows,
        note: "Default timeouts, and three nodes unless noted. etcd has no priorities. A measurement ends after 30 s.",
    })
}

/// Round trips and CPU time of locks.
pub(super) fn locks(table: &Table) -> Option<Chart> {
    let cell = |load: Contention, column| {
        Some(Bars {
            own_protocol: Some(table.median(&load.own_title(), Side::RaftKv, column)?),
            zookeeper: Some(table.median(load.title, Side::ZooKeeper, column)?),
            ..bars(table, load.title, column)?
        })
    };
    let row = |label: &str, distant, near| {
        Some(Row {
            label: label.into(),
            cells: vec![cell(distant, ROUND_TRIPS)?, cell(near, SERVER_CPU_TIME)?],
        })
    };

    Some(Chart {
        title: "Locks: lower is better",
        columns: vec![
            "round trips between the nodes".into(),
            "servers' CPU µs per acquisition".into(),
        ],
        rows: vec![
            row(
                "contended lock, handoff to the next waiter",
                DISTANT[0],
                NEAR[0],
            )?,
            row("free lock, take and release", DISTANT[1], NEAR[1])?,
        ],
        note: "The clients ask the leader, and have their lease or session already. etcd API and etcd: etcd's lock service.",
    })
}

/// Returns the bars for a column of a case. Converts latencies to milliseconds.
fn bars(table: &Table, case: &str, column: &str) -> Option<Bars> {
    let (unit, better) = match column {
        RATE => (1.0, Better::Higher),
        P99 => (1000.0, Better::Lower),
        _ => (1.0, Better::Lower),
    };

    Some(Bars {
        own_protocol: None,
        etcd_api: table.median(case, Side::RaftKv, column)? / unit,
        etcd: table.median(case, Side::Etcd, column)? / unit,
        zookeeper: None,
        better,
    })
}
