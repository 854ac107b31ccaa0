//! The Raft consensus algorithm as a pure state machine (sans-I/O), for applications that bring
//! their own network and storage.
//!
//! The crate decides what to do, and your code around it, the *driver*, does the I/O. The crate has
//! no threads, clocks, sockets or files, and its only randomness comes from a seed. It is `no_std`
//! with `alloc`. It follows the Raft paper (Ongaro and Ousterhout, *In Search of an Understandable
//! Consensus Algorithm*, extended version) and Ongaro's thesis. [An index][docs/internals/paper.md]
//! leads from each rule of the paper to its function and its test.
//!
//! A cluster of one node applies a command like this:
//!
//! ```
//! use raft_core::*;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // With a real disk, the member ids come from the two steps under "Bootstrap".
//! let me = MemberId { node: NodeId(1), incarnation: Incarnation(1) };
//! let voters = Some(Membership::of_voters([(me, Default::default())])?);
//! let mut storage = MemoryStorage::default();
//! let (config, cluster) = (Config::new(42), ClusterId([1; 16]));
//! let mut raft = Raft::open(config, cluster, me, voters, &mut storage, LogId::ZERO)?.raft;
//!
//! let mut proposal = None;
//! let mut commands = Vec::new();
//! while commands.is_empty() {
//!     raft.tick(1);
//!     if proposal.is_none() && raft.role() == RoleName::Leader {
//!         proposal = Some(raft.propose(vec!["hello".into()])?);
//!     }
//!
//!     while let Some(effect) = raft.next_effect() {
//!         match effect {
//!             Effect::Persist(job) => {
//!                 storage.persist(&job)?;
//!                 raft.persisted(job.id)?;
//!             }
//!             Effect::Apply(job) => {
//!                 for entry in job.entries {
//!                     if let Payload::Command(command) = entry.payload {
//!                         commands.push(command);
//!                     }
//!                     raft.applied(entry.id.index)?;
//!                 }
//!             }
//!             _ => {} // A real driver handles all effects: see the table below.
//!         }
//!     }
//! }
//! assert_eq!(commands, ["hello"]);
//! # Ok(())
//! # }
//! ```
//!
//! The [README][raft-core/README.md] has a driver for three nodes. The
//! [replicated counter][raft-core/durable-counter/README.md] is a durable service, with files and
//! sockets.
//!
//! # Driving a node
//!
//! A [`Raft`] is one node. Start it on its [`Storage`] with [`Raft::open`]. That calls
//! [`Raft::bootstrap`] in a new cluster, [`Raft::join`] for a new node of an existing cluster, or
//! [`Raft::recover`] after a restart.
//!
//! Pass these inputs to the node, in any order:
//!
//! | input | meaning |
//! | --- | --- |
//! | [`tick`] | time has passed; a tick is 10 ms with the default settings |
//! | [`receive`] | a message has arrived from another node, in an [`Envelope`] |
//! | [`propose`] | clients want to replicate commands |
//! | [`read`] | a client wants a linearizable read |
//! | [`change_membership`], [`transfer_leadership`] | an operator wants a change |
//! | [`Raft::leader_presumed_dead`] | the leader seems dead, for example because its connection has closed, so an election may start early (optional) |
//!
//! That is all that a driver needs. The optional modules [`health`], [`repair`] and [`tuning`] are
//! for full, slow and corrupt disks, and for the last milliseconds.
//!
//! After each input, or preferably after each batch of inputs, call [`next_effect`] until it
//! returns `None`. Each [`Effect`] is a task for the driver. For some effects, the driver must
//! report completion:
//!
//! | effect | what the driver does | how it reports completion |
//! | --- | --- | --- |
//! | [`Effect::Send`] | sends an envelope, which may be lost | |
//! | [`Effect::Persist`] | writes a job atomically and syncs it | [`persisted`] |
//! | [`Effect::Apply`] | applies entries to the state machine, and replies to their clients | [`applied`] |
//! | [`Effect::FetchLog`] | reads entries from the log | [`fetched`] |
//! | [`Effect::TakeSnapshot`] | saves the state machine | [`snapshot_taken`], [`snapshot_failed`] |
//! | [`Effect::SendSnapshot`] | sends a file and an envelope | [`snapshot_transfer_ended`] |
//! | [`Effect::InstallSnapshot`] | loads a received snapshot | [`snapshot_installed`] |
//! | [`Effect::CompactLog`] | may remove the start of the log | |
//! | [`Effect::ReadReady`], [`Effect::ReadFailed`] | replies to a read | |
//! | [`Effect::Outcome`] | tells a client the outcome of its command or membership change | |
//! | [`Effect::Forked`] | stops the node permanently after split brain, and keeps its data | |
//! | [`Effect::Event`] | logs it, or ignores it | |
//!
//! A synchronous driver reports completion before it takes the next effect. An asynchronous driver
//! reports it later, and passes in other inputs meanwhile. It is always safe to carry out an effect
//! immediately, because the node holds back each message until the state that it reports is
//! durable.
//!
//! [`applied`]: Raft::applied
//! [`change_membership`]: Raft::change_membership
//! [`fetched`]: Raft::fetched
//! [`next_effect`]: Raft::next_effect
//! [`persisted`]: Raft::persisted
//! [`propose`]: Raft::propose
//! [`read`]: Raft::read
//! [`receive`]: Raft::receive
//! [`snapshot_failed`]: Raft::snapshot_failed
//! [`snapshot_installed`]: Raft::snapshot_installed
//! [`snapshot_taken`]: Raft::snapshot_taken
//! [`snapshot_transfer_ended`]: Raft::snapshot_transfer_ended
//! [`tick`]: Raft::tick
//! [`transfer_leadership`]: Raft::transfer_leadership
//!
//! # Bootstrap
//!
//! All nodes of a new cluster must start with the same membership. It includes each node's
//! [`Incarnation`], a random number that identifies the node's data directory. Bootstrapping
//! therefore takes two steps:
//!
//! 1. Each node creates its data directory, stores a random incarnation in it, and prints its
//!    [`MemberId`].
//! 2. The operator passes the list of all these ids to each node, which parses them, and gives
//!    them to [`Raft::open`] as the initial members.
//!
//! The list may stay in the configuration. A node that has lost its data directory gets a new
//! incarnation, which is not in the list, so it cannot bootstrap again.
//!
//! That holds for a list of one node too. A node that names itself as the only voter at each start
//! bootstraps a second cluster when it has lost its directory. It stops with [`Effect::Forked`] at
//! the first message of the old members, but what it has committed until then is lost.
//!
//! Do not let each node just ask the others for their incarnations. If one loses its directory
//! meanwhile, they start with different memberships, and can lose committed entries.
//!
//! # Encoding
//!
//! With the feature `serde`, all that a driver sends or stores implements `Serialize` and
//! `Deserialize`: [`Envelope`], [`Entry`], [`HardState`], [`Snapshot`], [`Identity`] and their
//! parts. The crate stays `no_std`. Commands are encoded as byte strings.
//!
//! Decoding rejects an invalid [`Membership`]. [`Raft::receive`] and [`Raft::recover`] validate the
//! rest. Limit the size of the input: with postcard, a decoded value can be tens of times larger
//! than its encoding.
//!
//! **The encoding is stable since 0.1.0.** The names, types and order of released fields and
//! variants never change. So with a stable format, such as postcard or JSON, each release reads
//! what earlier ones have stored or sent, and you can upgrade one node at a time.
//!
//! A release may add variants to [`Message`]. Prefix each envelope with its length, and drop any
//! envelope that you cannot decode: the cluster works without the messages that the previous
//! release lacks.
//!
//! A driver can also encode the types by hand, with [`Membership::to_parts`] and
//! [`Membership::from_parts`].
//!
//! # Durable state
//!
//! The term, the vote and the log are stored by [`PersistJob`]s, which are numbered in order. Each
//! is atomic. Several jobs can share one write and one sync, and several writes can be in progress.
//! [`persisted`](Raft::persisted) covers all jobs up to the given one.
//!
//! Any engine with atomic, durable writes can store them. [`Storage`] lists what a driver needs,
//! and the feature `conformance` has a test suite for it.
//!
//! The core derives the terms and memberships from the stored entries. It rejects a log with gaps,
//! the storage of another node or group, and a [`Boot`] number that has not increased since the
//! last start.
//!
//! # Disk corruption
//!
//! A node that has lost entries must not simply start with a shorter log: it could elect a leader
//! that lacks a committed entry. Keep any readable start of the log, even none, and store one of
//! these with it:
//!
//! - [`HardState::after_corruption`], if the last entry and the newest hard state are known;
//! - otherwise the newest [`HardState::fallback`], which the driver stores separately from the log.
//!
//! The leader then sends the node the lost entries. Until [`Event::ClaimEnded`] reports that the
//! log is repaired, the node votes but cannot become the leader. The cluster therefore needs a
//! voter with an intact log that a quorum will vote for.
//!
//! # Rollbacks
//!
//! A node cannot notice that its disk was rolled back to an old copy, or that its last write was
//! corrupted and trimmed. So [`Raft::recover`] begins with a *survey*: the node asks all other
//! voters for their terms and logs, before it votes or follows a leader. If one node has forgotten
//! entries but knows the current membership, and the others respond within
//! [`Config::survey_timeout_ticks`], nothing committed is lost. The default is one election
//! timeout. The survey needs no support from the driver. The driver may call
//! [`repair::report_silences`], so that a voter which has long been dead delays restarts less.
//!
//! If these conditions do not hold, nodes can commit different entries at the same index. This is
//! split brain, which the API calls a *fork*. A node with proof of a fork stops with
//! [`Effect::Forked`]. [Rollbacks and split brain][docs/reference/guarantees.md] has the rules and
//! their limits.
//!
//! # Snapshots
//!
//! With [`Config::snapshots`], the core decides when to take a snapshot, which follower needs one,
//! and when the log can be compacted (paper §7). The driver stores and transfers the files.
//!
//! Store the [`Snapshot`] of [`Effect::TakeSnapshot`] with the state. In raft-log, it is the
//! metadata of the file. It has the membership, which [`Raft::recover`] needs once the log is
//! compacted.
//!
//! A snapshot reaches a follower as a file and an envelope. Keep the envelope until the complete
//! file is durable, and then pass it to [`receive`](Raft::receive). A synchronous driver may also
//! write the file between that call and the next effect. The next [`PersistJob`] records the
//! snapshot, and [`Effect::InstallSnapshot`] follows. A crash leaves either the old state or the
//! new one.
//!
//! When a job that records a snapshot is durable, all older files can be deleted. After a restart,
//! only the last recorded one is needed.
//!
//! ## Snapshots on demand
//!
//! A state machine on disk should not keep a copy of itself for followers. Set
//! [`SnapshotPolicy::on_demand`], and handle two effects differently:
//!
//! - For [`Effect::TakeSnapshot`], only sync the state machine. Pass an empty state to
//!   [`Storage::save_snapshot`].
//! - For [`Effect::SendSnapshot`], send the present state, for example from a read transaction. The
//!   envelope describes the state after exactly the [`Effect::Apply`] before it. Its encoding must
//!   have at least one byte.
//!
//! A follower still keeps a received file until it has durably installed the snapshot. If it
//! crashes before that, [`Raft::open`] returns the snapshot's state again.
//!
//! In this mode, the node has no older copy of its state to fall back on. If corruption destroys
//! log entries that were already applied, the node cannot start. Replace it with a new member that
//! has an empty data directory.
//!
//! [`Raft::request_snapshot`] causes a snapshot at any time, to compact the log early.
//!
//! # Multi-Raft
//!
//! A [`Raft`] is a plain value, so one thread can drive thousands of groups. Give each its own
//! [`ClusterId`]. Their jobs can share one sync, and their envelopes one packet. An idle group
//! needs no ticks, because safety never depends on time. The repository has
//! [an example][raft-core/multi-raft/README.md].
//!
//! Generate an incarnation for each replica, and remember the groups that a host has deleted.
//! Otherwise, a host that rejoins a group could vote twice in a term, or bootstrap the group a
//! second time.
//!
//! # Membership changes
//!
//! A [`MembershipChange`] can add, remove and replace nodes, and change their roles and addresses,
//! all at once. If the voters change, the cluster uses joint consensus (paper §6).
//!
//! Start a new node with [`Raft::join`], and add it as [`MemberRole::Promotable`]. It becomes a
//! voter when it has caught up. A removed node is told so ([`Event::Removed`]) and stops
//! campaigning. If it was offline, it learns this when it returns.
//!
//! # Rules for the driver
//!
//! - **Store the new [`Identity`] at each start, before the first effect.** With a repeated boot
//!   number, responses to the previous process would count for the new one. [`Raft::open`] does it.
//! - **Generate a random [`Config::seed`] at each start.** A node that starts from an old copy of
//!   its disk reuses a boot number, and only the seed tells the two starts apart.
//! - **Generate a random incarnation when you create a data directory.** The examples that run in
//!   memory derive it from the node id, which gives no protection against lost disks.
//! - **Respond to non-members too.** A new node knows no member yet, a node that was down may not
//!   know the present leader, and a removed node asks whether it was removed. So the addresses in
//!   the membership are not enough. Let each node tell its own address when it connects, and
//!   respond there: the sender may also have moved since. With raft-net-tcp, send it in
//!   `Local::application`, as the replicated counter does. The core cannot supply that address,
//!   because an [`Envelope`] has none, and a follower receives no membership before it responds.
//! - **Call [`receive`](Raft::receive) for all waiting envelopes before [`tick`](Raft::tick).**
//!   After a pause of the process, the node then hears its leader first.
//! - **Exit the process after an I/O error.** If a write or an fsync fails, the content of the disk
//!   is unknown. Drop the [`Raft`] without reporting completion. Do the same if the log cannot be
//!   read.
//!
//! # Guarantees
//!
//! - Each accepted proposal has exactly one [`Outcome`], which may be [`Outcome::Unknown`]. A
//!   command is reported as committed only after its [`Effect::Apply`].
//! - [`Effect::Apply`] contains only committed entries, each once per boot. By default, they are
//!   also durable on this node ([`StateMachineKind`]).
//! - Reads are linearizable without trusting clocks (ReadIndex, thesis §6.4).
//! - A node that lost its disk does not count under its old identity ([`MemberId`]).
//! - No envelope causes a panic, and a [`Rejected`] one changes nothing.
//! - The safety properties of Raft are asserted after each input, in release builds too.
//!
//! # Source layout
//!
//! Begin with `raft.rs`, which has the state of figure 2 and the main inputs. `step.rs` dispatches
//! each tick and message to a handler in one of these folders. Each `mod.rs` lists its files.
//!
//! | folder | subject | in the paper |
//! | --- | --- | --- |
//! | `election/` | leader election, `PreVote`, leadership transfer | §5.2, §5.4.1 |
//! | `replication/` | `AppendEntries`, committing and applying | §5.3, §5.4.2 |
//! | `log/` | the entries and their terms | §5.3 |
//! | `persistence/` | stable storage, bootstrap and recovery | figure 2 |
//! | `membership/` | quorums, joint consensus, learners | §6 |
//! | `snapshot/` | `InstallSnapshot` and log compaction | §7 |
//! | `read/` | linearizable reads | §8 |
//! | `extensions/rollback/` | disks that lose or roll back data | not covered |
//! | `extensions/health/` | full, stalled, slow or unusable nodes | not covered |
//!
//! # Other documents
//!
//! Some links on this page refer to these files in the repository:
//!
//! - `docs/internals/paper.md`
//! - `docs/reference/guarantees.md`
//! - `raft-core/README.md`
//! - `raft-core/durable-counter/README.md`
//! - `raft-core/multi-raft/README.md`
//!
//! [docs/internals/paper.md]: #other-documents
//! [docs/reference/guarantees.md]: #other-documents
//! [raft-core/README.md]: #other-documents
//! [raft-core/durable-counter/README.md]: #other-documents
//! [raft-core/multi-raft/README.md]: #other-documents
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(missing_debug_implementations)]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod config;
#[cfg(feature = "conformance")]
pub mod conformance;
mod effect;
mod election;
mod error;
mod extensions;
pub mod health;
mod invariants;
mod log;
mod membership;
mod message;
mod persistence;
mod raft;
mod read;
pub mod repair;
mod replication;
mod role;
#[cfg(feature = "serde")]
mod serde_impls;
mod snapshot;
mod status;
mod step;
#[cfg(feature = "test-hooks")]
#[doc(hidden)]
pub mod test_hooks;
pub mod tuning;
mod types;
mod util;

pub use config::{Config, ConfigError, SnapshotPolicy, StateMachineKind};
pub use effect::{
    AbortReason, ApplyJob, Effect, Event, FetchId, FetchJob, Outcome, PersistJob, ProposalId,
    ProposalIds, ReadId,
};
pub use election::voter::VoteRejection;
pub use error::{
    ChangeError, CompletionError, ParseMemberIdError, ProposeError, ReadError, RecoverError,
    Rejected, StartError, TransferError,
};
pub use extensions::rollback::fork::Fork;
pub use log::entries::{Entries, EntriesIntoIter};
pub use log::entry::{Entry, Payload};
pub use membership::change::{ChangeStep, MemberRole, MembershipChange};
pub use membership::{Member, Membership, MembershipError, MembershipParts};
pub use message::{AppendResult, Envelope, LogReport, Message, RequestId, Sender};
pub use persistence::open::{OpenError, Opened};
pub use persistence::recover::Recovered;
pub use persistence::storage::{MemoryStorage, Storage};
pub use raft::Raft;
pub use role::RoleName;
pub use snapshot::Snapshot;
pub use status::{PeerState, PeerStatus, Status};
pub use types::{
    Boot, ClusterId, HardState, Identity, Incarnation, Index, JobId, LogId, MemberId, NodeId, Term,
};

#[doc = include_str!("../README.md")]
#[cfg(doctest)]
struct Readme;
