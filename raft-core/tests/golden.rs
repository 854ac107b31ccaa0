//! Runs the scripts in `tests/golden`. Each shows one behaviour: inputs above a line, and their
//! effects below.
//!
//! `tests/golden/README.md` explains how to read and update the scripts.
//!
//! # Commands
//!
//! `N`, `M`, `FROM` and `TO` are node numbers.
//!
//! | command | effect |
//! | --- | --- |
//! | `cluster nodes=3` | start nodes with empty logs and a given membership |
//! | `cluster logs="1,1;1,2;" terms="2;2;2"` | the same with these logs and current terms; a log is a list of terms from index 1 on |
//! | `bootstrap nodes=3 [learners=0]` | bootstrap a cluster of this many voters and learners, with its membership in entry 1@1 |
//! | `campaign N` | let time pass on N until it starts an election |
//! | `elect N` | repeat this, and deliver all messages, until N is the leader |
//! | `tick N [TICKS]` | let time pass on N, one tick after the other (default: 1) |
//! | `pause N [TICKS]` | the same in one step, as after a pause of the process (default: 1000) |
//! | `run TICKS` | let time pass on all nodes, and deliver all messages after each tick |
//! | `leader-dead N [TICKS]` | tell N that its leader is presumed dead; N starts an election after TICKS or slightly later |
//! | `silence N from=M of="K,…" ticks=TICKS` | tell N that M has not heard these voters for this long |
//! | `broadcast-commit N` | let leader N send its commit index now, if a follower does not know it |
//! | `propose N VALUE…`, `read N` | propose commands, or request a linearizable read |
//! | `deliver [from=N] [to=M]` | deliver the messages that are in flight now |
//! | `settle` | deliver messages until none is in flight |
//! | `drop [from=N] [to=M]` | lose the messages that are in flight now |
//! | `keep [from=N] [to=M]`, `replay` | set them aside, and deliver them later |
//! | `isolate N`, `disconnect FROM TO`, `heal` | disconnect N, or one direction of a link; reconnect all |
//! | `hold N`, `save N [COUNT]` | delay the disk writes of N; complete the oldest ones, or all and end the delay |
//! | `crash N [kept=COUNT]`, `restart N` | stop N, after the first COUNT delayed writes reached the disk; start it again |
//! | `lose N after=INDEX [end=unknown]` | while N is down, corruption destroys its entries after INDEX; with `end=unknown`, it has only its fallback |
//! | `copy N`, `roll-back N` | copy the disk of N; crash N, and start it from that copy |
//! | `repair N from=M index=INDEX` | offer N this entry from the disk of M, or the snapshot that covers it |
//! | `disk-full N`, `has-space N` | the disk of N has no space for commands; it has space again |
//! | `unusable N`, `usable N` | clients cannot connect to N; they can again |
//! | `disk-wait N TICKS` | a read of N has made no progress for this long |
//! | `delays N… [sync=1] [stopped=0]` | a sync of these nodes takes this many milliseconds, and they cannot run for this percentage of the time |
//! | `slow N`, `snapshot-work N [fails=yes]` | delay the snapshot work of N; take or install one snapshot, or fail to take it |
//! | `request-snapshot N` | ask N for a snapshot before its next snapshot point |
//! | `snapshot-interval N TIMES` | multiply the snapshot interval of N by TIMES |
//! | `damaged N`, `log-damaged N INDEX` | report that the newest snapshot file of N is corrupt, or its log up to INDEX |
//! | `join N [INCARNATION]` | start a new, empty node |
//! | `wipe N INCARNATION` | N loses its disk and returns empty, as a new member |
//! | `bootstrap-again N INCARNATION` | N loses its disk, and bootstraps a cluster with the same id as its only voter |
//! | `change N STEP… [at=ID]` | let N change the membership, if it is still the one in entry ID |
//! | `transfer N [TO]` | let N transfer leadership |
//! | `inject KIND from=N to=M term=T …` | deliver a message that is written by hand |
//! | `messages`, `status`, `log N` | show the messages in flight, all nodes, or the log on the disk of N |
//! | `expect N KEY=VALUE…` | fail if a value differs |
//!
//! ## Settings
//!
//! `cluster` and `bootstrap` accept these settings:
//!
//! | setting | meaning |
//! | --- | --- |
//! | `T=`, `H=`, `stall=` | election timeout, heartbeat interval, and time until a disk counts as stalled, in ticks |
//! | `snapshots=ENTRIES/TAIL/BYTES/TAIL-BYTES` | take a snapshot after this many entries or bytes, and keep at most this much of the log before it; BYTES and TAIL-BYTES are optional |
//! | `batch=`, `tail=`, `window=`, `uncommitted=` | limits in bytes: one `AppendEntries`, entries in memory, entries in flight to a peer, uncommitted proposals |
//! | `machine=memory` | the state machines are in memory, so they do not wait for the disk |
//! | `survey=` | the survey timeout in ticks; without it, a restart needs no survey, so that a script shows one rule |
//! | `forks=yes` | the script causes a second history, so nodes are not compared with each other |
//! | `inflight=` | how many `AppendEntries` messages may be in flight to a peer |
//!
//! ## Steps of a membership change
//!
//! | step | effect |
//! | --- | --- |
//! | `voter=4`, `learner=4`, `promotable=4` | add a node; the last one becomes a voter when it has caught up |
//! | `vote=4`, `demote=4`, `promote=4` | make a member a voter, a learner, or a learner that will be promoted |
//! | `remove=4` | remove a member |
//! | `context=4:text`, `priority=4:2` | change its context or its election priority |
//!
//! Write a member as `node` or `node/incarnation`.
//!
//! ## Messages written by hand
//!
//! KIND is a name from `harness/injected_messages.rs`, such as `append`, `heartbeat`, `vote`,
//! `prevote`, `read`, `snapshot`, `survey`, `timeout-now` and `not-a-member`. The names of
//! responses end in `-response`. For `not-a-member`, `last` is the entry of the committed
//! membership.
//!
//! - `prev`, `last`, `hint`, `commit` and `match_index` default to 0, `boot` and `id` to 1.
//! - `incarnation` is decimal and defaults to the number of the sender.
//! - `granted=no` rejects a vote. `transfer=yes` marks a `RequestVote` as part of a leadership
//!   transfer.
//! - `cluster=other` makes the sender a node of another cluster.
//! - `overheard=yes` passes the message to `repair::check_for_fork` instead of `Raft::receive`.
//!
//! ## Expected values
//!
//! A KEY is one of these:
//!
//! - a field of the status, such as `role`, `term`, `commit` or `config`;
//! - `member_role`: the role of the node in its membership (`voter`, `learner`, `promotable` or
//!   `none`);
//! - `deadline_in`: how many ticks the driver may sleep;
//! - the name of an event, such as `Removed`. The value is how often the event occurred.
//!
//! `Script::expect` has the complete list.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;

use crate::harness::{Cluster, DiskCopy, describe_envelope};
use crate::slow_leaders::cpu_wait_of;
use goldenscript::Command;
use raft_core::{
    Boot, Config, Entry, Envelope, Incarnation, Index, LogId, RequestId, RoleName, SnapshotPolicy,
    health, repair, tuning,
};

type ScriptResult<T> = Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Script {
    cluster: Option<Cluster>,
    kept_messages: Vec<Envelope>,
    copies: BTreeMap<u64, DiskCopy>,
}

impl goldenscript::Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &goldenscript::Context) -> ScriptResult<String> {
        let mut output = match command.name.as_str() {
            "cluster" | "bootstrap" => self.create(command)?,
            "silence" => self.report_silences(command)?,
            "tick" | "pause" | "campaign" | "elect" | "leader-dead" | "broadcast-commit" => {
                self.run_time_command(command)?
            }
            "run" => self.run_all_nodes(command)?,
            "propose" | "read" => self.propose_or_read(command)?,
            "deliver" | "settle" | "drop" | "keep" | "replay" | "inject" => {
                self.run_network_command(command)?
            }
            "hold" | "save" | "crash" | "restart" | "slow" | "snapshot-work" | "disk-full"
            | "unusable" | "usable" | "disk-wait" | "has-space" | "damaged" | "log-damaged"
            | "snapshot-interval" | "request-snapshot" => self.run_disk_command(command)?,
            "lose" => self.lose_entries(command)?,
            "copy" | "roll-back" => self.copies(command)?,
            "repair" => self.repair(command)?,
            "delays" => self.set_delays(command)?,
            "join" | "wipe" | "bootstrap-again" => self.join_or_wipe(command)?,
            "change" | "transfer" => self.change_or_transfer(command)?,
            "isolate" | "disconnect" | "heal" => self.run_link_command(command)?,
            "messages" | "status" | "log" => self.show(command)?,
            "expect" => self.expect(command)?,
            other => return Err(format!("unknown command {other}").into()),
        };
        if let Some(cluster) = &mut self.cluster {
            output.insert_str(0, &cluster.take_trace());
        }
        Ok(output)
    }

    fn end_script(&mut self) -> ScriptResult<()> {
        if let Some(cluster) = &self.cluster
            && !cluster.checker.allows_forks
        {
            crate::harness::Checker::check_log_matching(&cluster.nodes);
            crate::harness::Checker::check_memberships(&cluster.nodes);
        }
        Ok(())
    }
}

fn parse<T: std::str::FromStr>(text: &str) -> ScriptResult<T> {
    text.parse()
        .map_err(|_| format!("cannot read {text}").into())
}

fn node_arg(args: &mut goldenscript::ArgumentConsumer<'_>) -> ScriptResult<u64> {
    parse(args.next_pos().ok_or("which node?")?)
}

/// Parses `ENTRIES/TAIL`, `ENTRIES/TAIL/BYTES` or `ENTRIES/TAIL/BYTES/TAIL-BYTES`.
fn snapshot_policy(text: &str) -> ScriptResult<SnapshotPolicy> {
    let mut parts = text.split('/');
    let mut next = |default: u64| parts.next().map_or(Ok(default), parse::<u64>);
    let mut policy = SnapshotPolicy::default();
    policy.entries_max = next(1)?;
    policy.retained_entries = next(0)?;
    policy.bytes_max = next(1 << 30)? as usize;
    policy.retained_bytes = next(1 << 30)? as usize;
    Ok(policy)
}

fn log_id(text: &str) -> ScriptResult<LogId> {
    let (index, term) = text.split_once('@').ok_or("a log id is index@term")?;
    Ok(LogId::new(parse(index)?, parse(term)?))
}

impl Script {
    fn cluster(&mut self) -> &mut Cluster {
        self.cluster
            .as_mut()
            .expect("a script starts with `cluster` or `bootstrap`")
    }

    fn create(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let mut config = Config::new(1);
        config.election_timeout_ticks = args.take_key("T").map_or(Ok(10), parse)?;
        config.heartbeat_ticks = args.take_key("H").map_or(Ok(3), parse)?;
        config.log_cache_bytes_max = args.take_key("tail").map_or(Ok(1 << 20), parse)?;
        config.batch_bytes_max = args.take_key("batch").map_or(Ok(1 << 20), parse)?;
        config.inflight_appends_max = args.take_key("inflight").map_or(Ok(64), parse)?;
        config.inflight_bytes_max = args.take_key("window").map_or(Ok(1 << 20), parse)?;
        config.uncommitted_bytes_max = args.take_key("uncommitted").map_or(Ok(1 << 20), parse)?;
        config.disk_stall_ticks = args.take_key("stall").map_or(Ok(20), parse)?;
        config.survey_timeout_ticks = Some(args.take_key("survey").map_or(Ok(0), parse)?);
        let allows_forks = args.take_key("forks") == Some("yes");
        if args.take_key("machine") == Some("memory") {
            config.state_machine = raft_core::StateMachineKind::InMemory;
        }
        config.snapshots = args
            .take_key("snapshots")
            .map(snapshot_policy)
            .transpose()?;
        let list = |text: &str| -> ScriptResult<Vec<u64>> {
            text.split(',')
                .filter(|part| !part.is_empty())
                .map(parse)
                .collect()
        };
        let logs = args
            .take_key("logs")
            .map(|logs| logs.split(';').map(list).collect::<ScriptResult<Vec<_>>>())
            .transpose()?;
        let terms = args
            .take_key("terms")
            .map(|terms| {
                terms
                    .split(';')
                    .map(parse)
                    .collect::<ScriptResult<Vec<u64>>>()
            })
            .transpose()?;
        let nodes = args.take_key("nodes").map(parse::<u64>).transpose()?;
        self.cluster = Some(if command.name == "bootstrap" {
            let learners = args.take_key("learners").map_or(Ok(0), parse)?;
            Cluster::bootstrap(config, nodes.unwrap_or(3), learners)
        } else {
            let logs = logs.unwrap_or_else(|| vec![Vec::new(); nodes.unwrap_or(3) as usize]);
            Cluster::scripted(config, &logs, &terms.unwrap_or_default())
        });
        args.reject_next()?;
        self.cluster().checker.allows_forks = allows_forks;
        Ok(String::new())
    }

    fn report_silences(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let reporter = parse(args.take_key("from").ok_or("`from` is missing")?)?;
        let ticks = parse(args.take_key("ticks").ok_or("`ticks` is missing")?)?;
        let mut silences = Vec::new();
        for voter in args.take_key("of").ok_or("`of` is missing")?.split(',') {
            silences.push((crate::harness::member(parse(voter)?), ticks));
        }
        args.reject_next()?;

        let raft = self.cluster().raft(id);
        repair::report_silences(raft, crate::harness::member(reporter), &silences);
        Ok(String::new())
    }

    fn run_time_command(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let ticks: Option<u32> = args.next_pos().map(parse).transpose()?;
        args.reject_next()?;
        let cluster = self.cluster();
        match command.name.as_str() {
            "tick" => (0..ticks.unwrap_or(1)).for_each(|_| cluster.tick(id, 1)),
            "pause" => cluster.tick(id, ticks.unwrap_or(1000)),
            "campaign" => campaign(cluster, id)?,
            "leader-dead" => cluster.raft(id).leader_presumed_dead(ticks.unwrap_or(0)),
            "broadcast-commit" => {
                tuning::broadcast_commit(cluster.raft(id));
                cluster.drain_effects(id);
            }
            _ => {
                for _ in 0..20 {
                    // Time passes on all nodes, but messages of other candidates are dropped.
                    campaign(cluster, id)?;
                    cluster.deliver_all();
                    if cluster.leader() == Some(id) {
                        return Ok(String::new());
                    }
                    for other in cluster.ids() {
                        if other != id && cluster.is_up(other) {
                            cluster.tick(other, 1);
                            cluster
                                .in_flight
                                .retain(|envelope| envelope.from.member.node.0 != other);
                        }
                    }
                }
                return Err(format!("n{id} does not win").into());
            }
        }
        Ok(String::new())
    }

    fn run_all_nodes(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let ticks: u32 = parse(args.next_pos().ok_or("for how long?")?)?;
        args.reject_next()?;
        let cluster = self.cluster();
        for _ in 0..ticks {
            for id in cluster.ids() {
                if cluster.is_up(id) {
                    cluster.tick(id, 1);
                }
            }
            cluster.deliver_all();
        }
        Ok(String::new())
    }

    fn propose_or_read(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let values: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        args.reject_next()?;
        let cluster = self.cluster();
        if command.name == "read" {
            return Ok(match cluster.read(id) {
                Ok(number) => format!("read {number}\n"),
                Err(error) => format!("refused: {error}\n"),
            });
        }
        Ok(match cluster.propose(id, &values) {
            Ok(entries) => {
                cluster.node(id).last_rejection = None;
                let entries: Vec<String> = entries.iter().map(ToString::to_string).collect();
                format!("proposals [{}]\n", entries.join(", "))
            }
            Err(error) => {
                cluster.node(id).last_rejection = Some(format!("{error:?}"));
                format!("refused: {error}\n")
            }
        })
    }

    fn set_delays(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let delays = raft_core::health::Delays {
            sync_micros: match args.take_key("sync").unwrap_or("1") {
                "none" => None,
                millis => Some(1000 * parse::<u32>(millis)?),
            },
            cpu: cpu_wait_of(args.take_key("stopped").map_or(Ok(0), parse::<u8>)?),
        };
        while let Some(id) = args.next_pos() {
            health::set_delays(self.cluster().raft(parse(id)?), delays);
        }
        args.reject_next()?;
        Ok(String::new())
    }

    fn join_or_wipe(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let incarnation = args.next_pos().map_or(Ok(id), parse)?;
        args.reject_next()?;
        match command.name.as_str() {
            "join" => self.cluster().join(id, incarnation),
            "wipe" => self.cluster().wipe(id, incarnation),
            _ => self.cluster().wipe_and_bootstrap(id, incarnation),
        }
        Ok(String::new())
    }

    /// Lets a leader change the membership or transfer leadership.
    fn change_or_transfer(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let cluster = self.cluster();
        let (done, rejection) = if command.name == "transfer" {
            let to = args.next_pos().map(parse).transpose()?;
            match cluster.transfer(id, to) {
                Ok(to) => (format!("transfer to n{to}"), None),
                Err(error) => (format!("refused: {error}"), Some(format!("{error:?}"))),
            }
        } else {
            let at = args.take_key("at").map(log_id).transpose()?;
            let mut steps = Vec::new();
            while let Some((key, value)) = args.next_key() {
                steps.push(crate::harness::parse_step(key, value).ok_or("cannot read a step")?);
            }
            match cluster.change_membership(id, steps, at) {
                Ok(entry) => (format!("change {entry}"), None),
                Err(error) => (format!("refused: {error}"), Some(format!("{error:?}"))),
            }
        };
        args.reject_next()?;
        cluster.node(id).last_rejection = rejection;
        Ok(format!("{done}\n"))
    }

    fn run_network_command(&mut self, command: &Command) -> ScriptResult<String> {
        if command.name == "inject" {
            return self.inject(command);
        }
        let mut args = command.consume_args();
        let from: Option<u64> = args.take_key("from").map(parse).transpose()?;
        let to: Option<u64> = args.take_key("to").map(parse).transpose()?;
        args.reject_next()?;
        let matches = |envelope: &Envelope| {
            from.is_none_or(|from| envelope.from.member.node.0 == from)
                && to.is_none_or(|to| envelope.to.node.0 == to)
        };
        let kept = std::mem::take(&mut self.kept_messages);
        let cluster = self.cluster.as_mut().ok_or("no cluster")?;
        if command.name == "settle" {
            cluster.deliver_all();
            self.kept_messages = kept;
            return Ok(String::new());
        }
        if command.name == "replay" {
            kept.into_iter()
                .for_each(|envelope| cluster.deliver(envelope));
            return Ok(String::new());
        }
        let (taken, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut cluster.in_flight)
            .into_iter()
            .partition(matches);
        cluster.in_flight = rest.into();
        let mut output = String::new();
        match command.name.as_str() {
            "deliver" => taken
                .into_iter()
                .for_each(|envelope| cluster.deliver(envelope)),
            "drop" => taken.iter().for_each(|envelope| {
                cluster.lose_message(envelope);
                writeln!(output, "lost: {}", describe_envelope(envelope)).unwrap();
            }),
            _ => {
                self.kept_messages = kept;
                self.kept_messages.extend(taken);
                return Ok(output);
            }
        }
        self.kept_messages = kept;
        Ok(output)
    }

    /// Delivers a message that is written by hand, such as a late or a wrong one.
    fn inject(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let kind = args.next_pos().ok_or("what kind?")?;
        let mut number =
            |key: &str, default: u64| args.take_key(key).map_or(Ok(default), parse::<u64>);
        let from = number("from", 0)?;
        let to = number("to", 0)?;
        let term = number("term", 0)?;
        let incarnation = number("incarnation", from)?;
        let boot = number("boot", 1)?;
        let members = number("members", 3)?;
        let commit = number("commit", 0)?;
        let match_index = number("match_index", 0)?;
        let id = number("id", 1)?;
        let granted = args.take_key("granted").is_none_or(|text| text != "no");
        let transfer = args.take_key("transfer").is_some_and(|text| text == "yes");
        let is_other_cluster = args.take_key("cluster") == Some("other");
        let is_overheard = args.take_key("overheard") == Some("yes");
        let mut entry_id = |key: &str| args.take_key(key).map_or(Ok(LogId::ZERO), log_id);
        let last = entry_id("last")?;
        let prev = entry_id("prev")?;
        let hint = entry_id("hint")?;
        let entries: Vec<Entry> = args
            .take_key("entries")
            .map(|list| {
                list.split(',')
                    .map(|id| Ok(crate::harness::scripted_entry(log_id(id)?)))
                    .collect::<ScriptResult<_>>()
            })
            .transpose()?
            .unwrap_or_default();
        args.reject_next()?;
        let requester_boot = if kind.ends_with("response") || kind == "not-a-member" {
            self.cluster().nodes[&to].boot
        } else {
            boot
        };
        let id = RequestId {
            boot: Boot(requester_boot),
            number: id,
        };
        let fields = crate::harness::injected_messages::Fields {
            commit: Index(commit),
            match_index: Index(match_index),
            last,
            prev,
            hint,
            entries,
            members,
            granted,
            transfer,
        };
        let message = crate::harness::injected_messages::handwritten(kind, id, fields)
            .ok_or("unknown message")?;
        let mut envelope = crate::harness::envelope(from, term, message);
        envelope.from.member.incarnation = Incarnation(incarnation);
        envelope.from.boot = Boot(boot);
        envelope.to = crate::harness::member(to);
        if is_other_cluster {
            envelope.cluster = raft_core::ClusterId([9; 16]);
        }
        let cluster = self.cluster();
        if kind == "snapshot" {
            let ids = (1..=last.index.0).map(|index| LogId::new(index, last.term.0));
            let content = ids.map(crate::harness::scripted_entry).collect();
            cluster
                .snapshots_in_flight
                .insert((from, id), crate::harness::SnapshotContent::new(content));
        }
        if is_overheard {
            repair::check_for_fork(cluster.raft(to), &envelope);
            cluster.drain_effects(to);
        } else {
            cluster.deliver(envelope);
        }
        Ok(String::new())
    }

    fn run_disk_command(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let count: Option<usize> = args.next_pos().map(parse).transpose()?;
        let kept = args.take_key("kept").map_or(Ok(0), parse)?;
        let fails = args.take_key("fails").is_some();
        args.reject_next()?;
        let cluster = self.cluster();
        match command.name.as_str() {
            "hold" => cluster.node(id).holds_writes = true,
            "save" => {
                cluster.complete_writes(id, count.unwrap_or(usize::MAX));
                if count.is_none() {
                    cluster.node(id).holds_writes = false;
                }
            }
            "crash" => cluster.crash(id, kept),
            "slow" => cluster.node(id).delays_snapshot_work = true,
            "snapshot-interval" => {
                let times = count.and_then(|times| u32::try_from(times).ok());
                tuning::set_snapshot_interval_factor(cluster.raft(id), times.unwrap_or(1));
            }
            "request-snapshot" => {
                cluster.raft(id).request_snapshot();
                cluster.drain_effects(id);
            }
            "disk-full" | "has-space" => {
                health::storage_full(cluster.raft(id), command.name == "disk-full");
                cluster.drain_effects(id);
            }
            "unusable" | "usable" => {
                health::set_unusable(cluster.raft(id), command.name == "unusable");
            }
            "disk-wait" => {
                let ticks = count.ok_or("for how many ticks?")?;
                health::set_disk_wait(cluster.raft(id), ticks as u32);
            }
            "damaged" => {
                let newest = cluster.raft(id).status().snapshot;
                repair::snapshot_corrupted(cluster.raft(id), newest);
                cluster.drain_effects(id);
            }
            "log-damaged" => {
                let up_to = count.ok_or("up to which entry?")?;
                repair::request_compaction(cluster.raft(id), Index(up_to as u64));
                cluster.drain_effects(id);
            }
            "snapshot-work" => cluster.do_snapshot_work(id, !fails),
            _ => cluster.start(id),
        }
        Ok(String::new())
    }

    fn lose_entries(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let kept = parse(args.take_key("after").ok_or("after which entry?")?)?;
        let knows_end = args.take_key("end") != Some("unknown");
        args.reject_next()?;
        self.cluster().corrupt_disk(id, kept, knows_end);
        Ok(String::new())
    }

    fn copies(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        args.reject_next()?;

        let cluster = self.cluster.as_mut().ok_or("no cluster")?;
        if command.name == "copy" {
            self.copies.insert(id, cluster.copy_disk(id));
        } else {
            cluster.crash(id, 0);
            cluster.roll_back(id, self.copies.get(&id).ok_or("no copy")?.clone());
            cluster.start(id);
        }
        Ok(String::new())
    }

    fn repair(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let from = parse(args.take_key("from").ok_or("from which node?")?)?;
        let index = parse(args.take_key("index").ok_or("which entry?")?)?;
        args.reject_next()?;
        let disk = self.cluster().node(from).disk.clone();
        Ok(if self.cluster().repair(id, &disk, index) {
            String::new()
        } else {
            format!("n{id} does not take it\n")
        })
    }

    fn run_link_command(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let cluster = self.cluster();
        match command.name.as_str() {
            "heal" => cluster.cut_links.clear(),
            "disconnect" => {
                let link = (node_arg(&mut args)?, node_arg(&mut args)?);
                cluster.cut_links.insert(link);
            }
            _ => {
                let id = node_arg(&mut args)?;
                for other in cluster.ids() {
                    cluster.cut_links.extend([(id, other), (other, id)]);
                }
            }
        }
        args.reject_next()?;
        Ok(String::new())
    }

    fn show(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let mut output = String::new();
        let cluster = self.cluster();
        match command.name.as_str() {
            "messages" => cluster
                .in_flight
                .iter()
                .for_each(|envelope| writeln!(output, "{}", describe_envelope(envelope)).unwrap()),
            "log" => {
                let id = node_arg(&mut args)?;
                writeln!(output, "n{id} on disk: [{}]", disk_terms(cluster, id))?;
            }
            _ => {
                for node in cluster.nodes.values() {
                    let Some(raft) = &node.raft else {
                        writeln!(output, "n{} down", node.id)?;
                        continue;
                    };
                    let s = raft.status();
                    write!(
                        output,
                        "n{}@{} {} last={} durable={} ",
                        node.id,
                        s.term,
                        s.role.as_str(),
                        s.last,
                        s.durable
                    )?;
                    write!(output, "commit={} applied={}", s.commit, s.applied)?;
                    if s.held_messages > 0 {
                        write!(output, " held_messages={}", s.held_messages)?;
                    }
                    for peer in &s.peers {
                        let mode = peer.state.as_str();
                        write!(
                            output,
                            " n{}:{}/{}/{mode}",
                            peer.member.node, peer.match_index, peer.next_index
                        )?;
                    }
                    output.push('\n');
                }
            }
        }
        args.reject_next()?;
        Ok(output)
    }

    /// Runs the command `expect`, which compares values of a node. Updating the scripts does not
    /// change these lines.
    fn expect(&mut self, command: &Command) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let id = node_arg(&mut args)?;
        let cluster = self.cluster();
        while let Some((key, expected)) = args.next_key() {
            let node = &cluster.nodes[&id];
            let actual = match (key, &node.raft) {
                ("log", _) => disk_terms(cluster, id),
                ("forked", _) => node.is_forked.to_string(),
                ("awaited", Some(raft)) => crate::harness::format_nodes(
                    repair::awaited_voters(raft).iter().map(|voter| voter.node),
                ),
                ("deadline_in", Some(raft)) => raft.ticks_until_deadline().to_string(),
                ("outcomes", _) => node.outcomes.len().to_string(),
                ("outcome", _) => match node.outcomes.last_key_value() {
                    Some((_, raft_core::Outcome::Committed(at))) => at.to_string(),
                    Some((_, raft_core::Outcome::Unknown)) => "unknown".into(),
                    None => "open".into(),
                },
                ("answered", _) => node
                    .reads
                    .values()
                    .filter(|&&is_served| is_served)
                    .count()
                    .to_string(),
                ("read", _) => match node.reads.last_key_value() {
                    Some((_, true)) => "answered".into(),
                    Some((_, false)) => "failed".into(),
                    None => "open".into(),
                },
                ("state-machine", _) => node.applied.len().to_string(),
                ("snapshots-sent", _) => cluster
                    .snapshots_in_flight
                    .keys()
                    .filter(|(from, _)| *from == id)
                    .count()
                    .to_string(),
                // The name of the last error.
                ("refused", _) => node
                    .last_rejection
                    .as_deref()
                    .map_or("none".into(), variant_name),
                // How often this event has occurred since the last start, as in `Removed=1`.
                (key, _) if key.starts_with(char::is_uppercase) => {
                    let is_named_event =
                        |event: &&raft_core::Event| variant_name(&format!("{event:?}")) == key;
                    node.events
                        .iter()
                        .filter(is_named_event)
                        .count()
                        .to_string()
                }
                // How many messages of this kind the node has in flight, as in
                // `sends_TimeoutNow=1`.
                (key, _) if key.starts_with("sends_") => {
                    let kind = key.trim_start_matches("sends_");
                    let sent = |envelope: &&Envelope| {
                        envelope.from.member.node.0 == id
                            && variant_name(&format!("{:?}", envelope.message)) == kind
                    };
                    cluster.in_flight.iter().filter(sent).count().to_string()
                }
                ("sends", _) => cluster
                    .in_flight
                    .iter()
                    .filter(|envelope| envelope.from.member.node.0 == id)
                    .count()
                    .to_string(),
                (_, None) => return Err(format!("n{id} is down").into()),
                (_, Some(raft)) => status_field(&raft.status(), key)?,
            };
            if actual != expected {
                return Err(format!("n{id}: {key} is {actual}, not {expected}").into());
            }
        }
        args.reject_next()?;
        Ok(String::new())
    }
}

/// The name of an enum variant, without its fields.
fn variant_name(debug: &str) -> String {
    debug
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

fn status_field(status: &raft_core::Status, key: &str) -> ScriptResult<String> {
    let node =
        |member: Option<raft_core::NodeId>| member.map_or("none".into(), |node| node.to_string());
    let peer = |prefix: &str| -> ScriptResult<raft_core::PeerStatus> {
        let id: u64 = parse(key.trim_start_matches(prefix))?;
        Ok(*status
            .peers
            .iter()
            .find(|peer| peer.member.node.0 == id)
            .ok_or("no such peer")?)
    };
    Ok(match key {
        "role" => status.role.as_str().into(),
        "term" => status.term.to_string(),
        "leader" => node(status.leader),
        "election_in" => status
            .election_in_ticks
            .map_or("none".into(), |ticks| ticks.to_string()),
        "vote" => node(status.voted_for.map(|vote| vote.node)),
        "commit" => status.commit.to_string(),
        "applied" => status.applied.to_string(),
        "durable" => status.durable.to_string(),
        "last" => status.last.to_string(),
        "claim" => status
            .claim
            .map_or("none".into(), |claim| claim.to_string()),
        "held_messages" => status.held_messages.to_string(),
        "open_reads" => status.open_reads.to_string(),
        "open_proposals" => status.open_proposals.to_string(),
        "config" => crate::harness::describe_membership(&status.membership),
        "voters" => crate::harness::format_nodes(status.membership.voters().iter().copied()),
        "learners" => crate::harness::format_nodes(status.membership.learners()),
        "member_role" => status
            .member_role
            .map_or("none".into(), |role| format!("{role:?}").to_lowercase()),
        "config_at" => status.membership_at.to_string(),
        "config_committed" => status.membership_committed.to_string(),
        "transfer" => node(status.transfer_to),
        "peers" => crate::harness::format_nodes(status.peers.iter().map(|peer| peer.member.node)),
        "members" => status.membership.voters().len().to_string(),
        key if key.starts_with("match") => peer("match")?.match_index.to_string(),
        key if key.starts_with("next") => peer("next")?.next_index.to_string(),
        key if key.starts_with("state") => peer("state")?.state.as_str().into(),
        "full" => status.full.to_string(),
        key if key.starts_with("inflight") => {
            let peer = peer("inflight")?;
            format!("{}/{}", peer.inflight_appends, peer.inflight_bytes)
        }
        key if key.starts_with("full") => peer("full")?.full.to_string(),
        "first" => status.first.to_string(),
        "snapshot" => status.snapshot.to_string(),
        "installing" => status
            .installing
            .map_or("none".into(), |last| last.to_string()),
        key => return Err(format!("unknown field {key}").into()),
    })
}

fn disk_terms(cluster: &Cluster, id: u64) -> String {
    let disk = &cluster.nodes[&id].disk;
    let terms = disk.log.iter().map(|entry| entry.id.term.to_string());
    let base = (disk.base != LogId::ZERO).then(|| format!("({})", disk.base));
    base.into_iter().chain(terms).collect::<Vec<_>>().join(",")
}

fn campaign(cluster: &mut Cluster, id: u64) -> ScriptResult<()> {
    // A node that could not serve all requests waits several timeouts longer.
    let limit = 5 * cluster.config.election_timeout_ticks;
    for _ in 0..=limit {
        cluster.tick(id, 1);
        let status = cluster.raft(id).status();
        if status.role != RoleName::Follower && status.leader != Some(raft_core::NodeId(id))
            || status.role == RoleName::Leader
        {
            return Ok(());
        }
    }
    Err(format!("n{id} does not campaign").into())
}

#[test]
fn scripts_produce_their_expected_output() {
    let mut paths: Vec<_> = std::fs::read_dir("tests/golden")
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert!(paths.len() >= 20, "only {} scripts", paths.len());
    let mut failed = Vec::new();
    for path in &paths {
        let run = || goldenscript::run(&mut Script::default(), path);
        match std::panic::catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failed.push(format!("{}: {error}", path.display())),
            Err(_) => failed.push(format!(
                "{}: the effects differ, or the core panicked (see above)",
                path.display()
            )),
        }
    }
    assert!(
        failed.is_empty(),
        "{} of {} scripts failed:\n{}",
        failed.len(),
        paths.len(),
        failed.join("\n")
    );
    println!("{} scripts", paths.len());
}
