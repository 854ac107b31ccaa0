//! The subcommands of raft-cli, one module each. A module has the command's arguments with their
//! help text, its requests and its output.

mod access;
mod backup_rotation;
mod bench;
mod cas;
pub(crate) mod certs;
mod check;
mod compact;
mod delete;
pub(crate) mod elect;
mod export;
mod get;
mod health;
mod history;
mod import;
pub(crate) mod init;
mod leader;
mod lease;
pub(crate) mod lock;
mod locks;
mod ls;
mod member;
mod put;
mod range;
mod role;
mod scrub;
pub(crate) mod snapshot;
mod status;
mod txn;
mod user;
mod watch;
mod watch_exec;

use std::io;

use clap::Subcommand;

use self::elect::ElectArgs;
use self::lease::LeaseCommand;
use crate::context::Context;
use crate::failure::Outcome;
use crate::output::wait_for_stdout_closed;

/// The commands that also work in the shell.
#[derive(Subcommand, Debug)]
pub(crate) enum ShellCommand {
    Put(put::PutArgs),
    Get(get::GetArgs),
    Range(range::RangeArgs),
    Ls(ls::LsArgs),
    Delete(delete::DeleteArgs),
    Cas(cas::CasArgs),
    Txn(txn::TxnArgs),
    Watch(watch::WatchArgs),
    #[command(subcommand)]
    Lease(LeaseCommand),
    Elect(ElectArgs),
    Locks(locks::LocksArgs),
    Export(export::ExportArgs),
    Import(import::ImportArgs),
    History(history::list_changes::HistoryArgs),
    Diff(history::diff::DiffArgs),
    Revert(history::revert::RevertArgs),
    #[command(alias = "compaction")]
    Compact(compact::CompactArgs),
    Status(status::StatusArgs),
    Health(health::HealthArgs),
    Check(check::CheckArgs),
    Leader(leader::LeaderArgs),
    #[command(subcommand)]
    Member(member::MemberCommand),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    #[command(subcommand)]
    User(user::UserCommand),
    #[command(subcommand)]
    Role(role::RoleCommand),
    #[command(subcommand)]
    Access(access::AccessCommand),
    Bench(bench::BenchArgs),
}

impl ShellCommand {
    /// Whether the command runs until it is interrupted or its output is closed. Neither is then an
    /// error.
    pub(crate) fn runs_until_interrupted(&self) -> bool {
        match self {
            ShellCommand::Status(args) => args.watch,
            ShellCommand::Lease(LeaseCommand::KeepAlive { repeat, .. }) => *repeat,
            ShellCommand::Elect(args) => !args.once,
            ShellCommand::Watch(_) => true,
            _ => false,
        }
    }

    /// Whether the command changes data. If it is interrupted, the change may have been applied.
    pub(crate) fn changes_data(&self) -> bool {
        match self {
            ShellCommand::Member(command) => !matches!(command, member::MemberCommand::List),
            ShellCommand::Import(args) => !args.dry_run,
            ShellCommand::Delete(args) => !args.dry_run,
            ShellCommand::Revert(args) => !args.dry_run,
            ShellCommand::Put(_)
            | ShellCommand::Cas(_)
            | ShellCommand::Txn(_)
            | ShellCommand::Compact(_)
            | ShellCommand::User(_)
            | ShellCommand::Role(_)
            | ShellCommand::Access(_)
            | ShellCommand::Leader(_)
            | ShellCommand::Lease(LeaseCommand::Grant { .. } | LeaseCommand::Revoke { .. }) => true,
            _ => false,
        }
    }

    /// Describes what the user loses if standard output is closed early. None if a closed output is
    /// harmless.
    fn loss_if_output_closed(&self) -> Option<&'static str> {
        match self {
            ShellCommand::Lease(LeaseCommand::KeepAlive { repeat: true, .. }) => {
                Some("the lease is no longer renewed")
            }
            ShellCommand::Lease(LeaseCommand::Grant { .. }) => Some("the id of the lease is lost"),
            ShellCommand::User(user::UserCommand::Token { revoke: None, .. }) => {
                Some("the new token is lost")
            }
            ShellCommand::Watch(args) if args.has_command() => Some("the command no longer runs"),
            _ => None,
        }
    }

    pub(crate) async fn run(self, context: &mut Context) -> Outcome {
        let loss = self.loss_if_output_closed();
        let outcome = self.execute_until_output_closed(context).await;

        match (outcome.and_then(|()| Ok(context.output.flush()?)), loss) {
            (Err(failure), Some(loss)) => Err(failure.broken_pipe_as_error(loss)),
            (outcome, _) => outcome,
        }
    }

    /// Executes the command. A command that runs until it is interrupted also ends when standard
    /// output is closed.
    async fn execute_until_output_closed(self, context: &mut Context) -> Outcome {
        if !self.runs_until_interrupted() {
            return self.execute(context).await;
        }
        tokio::select! {
            // If the command ends just as the output closes, the command's result wins.
            biased;
            outcome = self.execute(context) => outcome,
            () = wait_for_stdout_closed() => Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
        }
    }

    async fn execute(self, context: &mut Context) -> Outcome {
        match self {
            ShellCommand::Put(args) => put::put(context, args).await,
            ShellCommand::Get(args) => get::get(context, args).await,
            ShellCommand::Range(args) => range::range(context, args).await,
            ShellCommand::Ls(args) => ls::ls(context, args).await,
            ShellCommand::Delete(args) => delete::delete(context, args).await,
            ShellCommand::Cas(args) => cas::cas(context, args).await,
            ShellCommand::Txn(args) => txn::txn(context, args).await,
            ShellCommand::Watch(args) => watch::watch(context, args).await,
            ShellCommand::Lease(command) => lease::lease(context, command).await,
            ShellCommand::Elect(args) => elect::observe(context, args).await,
            ShellCommand::Locks(args) => locks::locks(context, args).await,
            ShellCommand::Export(args) => export::export(context, args).await,
            ShellCommand::Import(args) => import::import(context, args).await,
            ShellCommand::History(args) => history::list_changes::history(context, args).await,
            ShellCommand::Diff(args) => history::diff::diff(context, args).await,
            ShellCommand::Revert(args) => history::revert::revert(context, args).await,
            ShellCommand::Compact(args) => compact::compact(context, args).await,
            ShellCommand::Status(args) => status::status(context, &args).await,
            ShellCommand::Health(args) => health::health(context, &args).await,
            ShellCommand::Check(args) => check::check(context, &args).await,
            ShellCommand::Leader(args) => leader::leader(context, args).await,
            ShellCommand::Member(command) => member::member(context, command).await,
            ShellCommand::Snapshot(command) => snapshot::snapshot(context, command).await,
            ShellCommand::User(command) => user::user(context, command).await,
            ShellCommand::Role(command) => role::role(context, command).await,
            ShellCommand::Access(command) => access::access(context, command).await,
            // Boxed, because this future is much larger than those of the other commands.
            ShellCommand::Bench(args) => Box::pin(bench::bench(context, args)).await,
        }
    }
}
