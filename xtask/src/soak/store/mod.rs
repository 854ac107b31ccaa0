//! The soak test of the key-value store: its settings, its events, and the cases that it must
//! reach.

pub(crate) mod backup;
mod client_process;
pub(crate) mod clients;
mod compactor;
mod etcd;
#[cfg(test)]
mod faulty_store;
mod leaked_files;
mod leases;
mod ledger;
mod locks;
mod native_client;
pub(crate) mod protocol;
pub(crate) mod users;
mod watches;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use xtask_process::mimalloc;

use self::clients::Clients;
use self::etcd::Etcd;
use self::protocol::{list, number};
use super::cluster::{Cluster, NEVER_REPLACED, NEVER_STOPPED};
use super::corruption::{self, FileKind};
use super::coverage::Cases;
use super::member_replacement::Replacement;
use super::monitor::{Probe, READY_CHECKS};
use super::{chart, faults, resource_growth, wait_until};
use crate::abort::{self, WAIT_TIMEOUT};
use crate::cargo::Binaries;
use crate::writers::Writers;

/// Small limits, so that a light load causes many snapshots, data files and history files.
const SETTINGS: [&str; 6] = [
    "--snapshot-every=500",
    "--snapshot-bytes=2MiB",
    "--segment-bytes=1MiB",
    "--value-memory=1MiB",
    "--history-max=60MiB",
    "--replace-after=10s",
];

/// Deletes the key `absent`, which no client writes.
const DELETE_NOTHING: Probe = Probe {
    path: "/v3/kv/deleterange",
    body: r#"{"key": "YWJzZW50"}"#,
};

const FILE_KINDS: [FileKind; 5] = [
    corruption::SEGMENTS,
    corruption::SNAPSHOTS,
    corruption::MEMBERS,
    corruption::DATA_FILES,
    FileKind {
        label: "history",
        has_name: |name| name.starts_with("history-") && !name.contains('.'),
    },
];

const REPLACEMENTS: [Replacement; 3] = [
    Replacement::NewNode,
    Replacement::EmptyDisk,
    Replacement::Standby,
];

/// The minimum duration of a full run. In a shorter run, caches still fill after the first third,
/// and rare cases may be missing.
const FULL_RUN_MIN: Duration = Duration::from_secs(20 * 60);

#[derive(Clone, Copy)]
enum Event {
    KillOne,
    KillMajority,
    Isolate,
    LeaveBehind,
    Pause,
    Corrupt(FileKind),
    Replace(Replacement),
    RenewCertificates,
    RevokeToken,
    Backup,
}

/// Runs rounds of events for `duration`, and then replaces the oldest members.
pub(super) fn run(
    binaries: Binaries,
    folder: &Path,
    seed: u64,
    duration: Duration,
    chart: Option<&Path>,
) -> Result<()> {
    let settings = SETTINGS.map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::bootstrap(binaries, settings, &users::WITH_CERTIFICATES, folder, seed)?;
    users::define(&cluster)?;
    cluster.monitor.probe_ready_nodes(DELETE_NOTHING);

    let outcome = run_rounds(&mut cluster, duration, chart);
    cluster.cases.print();
    outcome?;

    require_cases(&cluster.cases, duration)?;
    cluster
        .cases
        .require(READY_CHECKS, duration.as_secs() / 2)?;
    println!("\nPassed.");
    Ok(())
}

/// Runs the rounds of events. Draws and prints each result as soon as it is known, so that a later
/// failure cannot discard it.
fn run_rounds(cluster: &mut Cluster, duration: Duration, chart: Option<&Path>) -> Result<()> {
    let growth_verdict = clients::run_beside(cluster, |cluster, clients| {
        let mut heap_bytes = Vec::new();
        for replacement in REPLACEMENTS.into_iter().cycle() {
            heap_bytes.extend(round(cluster, clients, replacement)?);
            if let Some(file) = chart {
                chart::save(file, &cluster.monitor.samples(), &caption(&cluster.cases))?;
            }
            if cluster.begun.elapsed() >= duration {
                break;
            }
        }

        let growth_verdict = judge_growth(cluster, &heap_bytes, duration);
        leaked_files::check(cluster, clients)?;
        replace_oldest_members(cluster, clients)?;
        Ok(growth_verdict)
    })?;

    wait_for_end_of_leases(cluster)?;
    cluster.finish()?;
    growth_verdict
}

fn judge_growth(cluster: &Cluster, heap_bytes: &[u64], duration: Duration) -> Result<()> {
    if duration < FULL_RUN_MIN {
        let least = FULL_RUN_MIN.as_secs() / 60;
        println!("\nNo verdict on growth: that needs {least} minutes.\n");
        return Ok(());
    }
    resource_growth::judge_store(&cluster.monitor.samples(), heap_bytes)
}

/// Causes each kind of event, in a random order. After each event, every client must make progress.
/// Returns the size of the heap after each event.
fn round(cluster: &mut Cluster, clients: &Clients, replacement: Replacement) -> Result<Vec<u64>> {
    let mut events = vec![
        Event::KillOne,
        Event::KillOne,
        Event::KillMajority,
        Event::Isolate,
        Event::LeaveBehind,
        Event::Pause,
        Event::Replace(replacement),
        Event::RenewCertificates,
        Event::RevokeToken,
        Event::Backup,
    ];
    events.extend(FILE_KINDS.map(Event::Corrupt));
    cluster.random.shuffle(&mut events);

    let mut heap_bytes = Vec::new();
    for event in events {
        abort::check()?;
        cause_event(event, cluster, clients)?;
        clients.wait_for_progress()?;
        heap_bytes.push(measure_heap(cluster)?);
    }

    inspect(cluster, clients)?;
    Ok(heap_bytes)
}

/// Measures and prints the heap of the node that never stops. Large blocks count only in part.
fn measure_heap(cluster: &mut Cluster) -> Result<u64> {
    cluster.local.ensure_no_unexpected_exit()?;

    let node = cluster.local.node(NEVER_STOPPED)?;
    let pid = node.pid().expect("the node is running");
    let pages = mimalloc::pages(pid).with_context(|| {
        format!(
            "cannot read the memory of n{NEVER_STOPPED}; if the permission is missing, run \
             `sysctl kernel.yama.ptrace_scope=1`"
        )
    })?;
    ensure!(
        !pages.is_empty(),
        "found no heap in n{NEVER_STOPPED}; the soak test needs a 64-bit raft-kv with mimalloc 2"
    );

    let bytes = resource_growth::judged_heap_bytes(&pages);
    cluster.announce(&format!(
        "  n{NEVER_STOPPED} has a heap of {} KiB",
        bytes >> 10
    ));
    Ok(bytes)
}

fn cause_event(event: Event, cluster: &mut Cluster, clients: &Clients) -> Result<()> {
    let ids = cluster.local.ids();
    let youngest = *ids.last().expect("there are three members");
    let stoppable = [NEVER_REPLACED, youngest];
    let mut choose = |ids: &[u8]| *cluster.random.choice(ids).expect("there are members");
    let any = choose(&ids);
    let victim = choose(&stoppable);

    // Otherwise, the node that never stops would lead most of the time.
    let leader = choose(&ids);
    cluster.make_leader(leader)?;

    match event {
        Event::KillOne => cluster.crash(&[victim]),
        Event::KillMajority => cluster.crash(&stoppable),
        Event::Isolate => cluster.isolate(any),
        Event::LeaveBehind => cluster.isolate_until_snapshot_needed(NEVER_STOPPED),
        Event::Pause => cluster.pause(any),
        Event::Corrupt(kind) => cluster.corrupt_and_repair(any, kind),
        Event::Replace(way) => cluster.replace(youngest, way).map(drop),
        Event::RenewCertificates => cluster.renew_certificates(),
        Event::RevokeToken => users::issue_and_revoke_token(cluster),
        Event::Backup => backup::restore_and_compare(cluster, clients),
    }
}

/// Checks the data, the watches and the alarms of a healthy cluster.
pub(crate) fn inspect(cluster: &Cluster, clients: &Clients) -> Result<()> {
    cluster.inspect()?;

    let acknowledged = clients.acknowledged();
    let range = cluster.admin(&format!("range --prefix {}", ledger::PREFIX))?;
    ledger::audit(&native_client::items(&range)?, &acknowledged)?;
    clients.wait_for_watches(number(&range, "/revision")?)?;

    let mut etcd = Etcd::new(cluster, "admin");
    let reply = wait_until("the list of alarms", || {
        etcd.call("maintenance/alarm", &json!({}))
    })?;
    ensure!(list(&reply, "/alarms").is_empty(), "a false alarm: {reply}");

    wait_until("a status without problems", || {
        let status = cluster.admin("status")?;
        for member in list(&status, "/members") {
            ensure!(member["error"].is_null(), "{member}");
        }
        Ok(())
    })
}

/// Kills all nodes, and replaces the oldest members. Earlier, that would have hidden leaks. Growth
/// no longer counts, so writers may add keys.
fn replace_oldest_members(cluster: &mut Cluster, clients: &Clients) -> Result<()> {
    let admin = cluster.client("admin");
    let writers = Writers::start(&admin, "new/", 2)?;
    writers.wait_acknowledged(10, WAIT_TIMEOUT)?;

    cluster.crash(&cluster.local.ids())?;
    for id in [NEVER_STOPPED, NEVER_REPLACED] {
        clients.wait_for_progress()?;
        cluster.make_leader(id)?;
        cluster.replace(id, Replacement::NewNode)?;
    }

    clients.wait_for_progress()?;
    writers.check(&admin)?;
    backup::restore_and_compare(cluster, clients)?;
    inspect(cluster, clients)
}

/// Waits until no lease is left, although the clients have abandoned many during faults.
fn wait_for_end_of_leases(cluster: &Cluster) -> Result<()> {
    wait_until("all leases to end", || {
        let leases = cluster.admin("lease list")?;
        ensure!(leases.get("leases") == Some(&json!([])), "{leases}");
        Ok(())
    })?;

    for prefix in [leases::PREFIX, locks::QUEUE] {
        let range = cluster.admin(&format!("range --prefix {prefix}"))?;
        ensure!(
            number(&range, "/count")? == 0,
            "keys have outlived their leases: {range}"
        );
    }
    Ok(())
}

fn caption(cases: &Cases) -> String {
    let shown = [
        "transactions",
        "snapshots taken",
        "compactions",
        "kills",
        "members replaced",
    ];
    let counts = shown.map(|case| format!("{} {case}", cases.count(case)));
    format!("In the whole cluster: {}.", counts.join(", "))
}

fn require_cases(cases: &Cases, duration: Duration) -> Result<()> {
    let minutes = duration.as_secs() / 60;
    for (case, least) in [
        ("transactions", 500 * minutes),
        ("watched changes", 1500 * minutes),
        ("locks held", 10 * minutes),
        ("leases expired", minutes),
        ("leases revoked", minutes),
        ("snapshots taken", 5 * minutes),
        ("compactions", 4 * minutes),
        ("kills", minutes / 2),
        (faults::INSTALLED, 1 + minutes / 10),
        ("members replaced", 3 + minutes / 10),
        ("backups restored", 2 + minutes / 10),
        ("renewals of all certificates", 1 + minutes / 10),
    ] {
        cases.require(case, least)?;
    }

    if duration >= FULL_RUN_MIN {
        for kind in FILE_KINDS {
            cases.require(&kind.repair_case_name(), 1)?;
        }
        cases.require("locks abandoned", 1)?;
        cases.require("requests without a reply", 1)?;
    }
    Ok(())
}
