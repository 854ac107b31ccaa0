//! Advice for operators: the command or flag that solves each kind of problem.
//!
//! The libraries only say what has happened, because other applications use them too. `raft-kv`
//! gives [`STORE`] to its node, for the log, the status and the web UI. `raft-cli` adds advice to
//! rejections, and to the problems that it detects itself.

use raft_node_machine::backup_file::BackupError;
use raft_node_protocol::{Advisor, ProblemKind, host_of, shell_quote};

/// The advisor for a cluster whose nodes run `raft-kv serve`.
pub const STORE: Advisor = Advisor::new(for_store);

/// Like [`STORE`], for a cluster whose nodes are services of systemd.
pub const STORE_UNDER_SYSTEMD: Advisor = Advisor::new(for_store_under_systemd);

/// The advisor for a cluster whose nodes may be embedded in any application.
pub const ANY_APPLICATION: Advisor = Advisor::new(for_any_application);

/// The advice for disaster recovery from the data directory of a database, which only the
/// database's engine can read.
pub const RECOVER_DATABASE: &str = "the application must pass this directory and the files in \
    its subdirectory `database` to `raft_node::database::Import` on each new node; see docs/guide/databases.md";

const JOIN_OPTION: &str = "--join (in your application: `NodeConfig::joining`)";
const DIAL_OVERRIDE_OPTION: &str = "--dial-override (in your application: `dial_override`)";
const RECOVER_ADVICE: &str = "stop all nodes and give their data directories to `raft-kv recover`";

fn for_store(kind: &ProblemKind) -> Option<String> {
    Some(match kind {
        ProblemKind::AwaitsVoters => "--survey-timeout limits this wait".into(),
        ProblemKind::QuorumWiped => {
            format!("for disaster recovery, {RECOVER_ADVICE}; see docs/operations/recovery.md")
        }
        ProblemKind::ListensOnLoopback => {
            "correct /etc/hosts, or give --listen with `[::]:PORT`".into()
        }
        ProblemKind::EntriesLost => format!("if this lasts for a minute, {RECOVER_ADVICE}"),
        ProblemKind::EntryNeedsLostValue => format!("if that does not help, {RECOVER_ADVICE}"),
        ProblemKind::ValueLost => "afterwards, run `raft-cli status` again".into(),
        ProblemKind::OldValueLost => "run `raft-cli compact` with the current revision, \
            which `raft-cli --output json get KEY` shows"
            .into(),
        ProblemKind::HistoryLost { revision } => {
            format!("run `raft-cli compact {}`", revision.saturating_add(1))
        }
        ProblemKind::StateNearLimit | ProblemKind::StateFull => {
            "for more space, raise --state-max of every node".into()
        }
        ProblemKind::TooManyConnections => {
            "raise the limit on open files (`ulimit -n`) or the memory of every node".into()
        }
        ProblemKind::TooManyUserConnections => "give some clients another user".into(),
        ProblemKind::ShareNearLimit => "see `raft-cli user list`".into(),
        ProblemKind::ShareUsed => "see `raft-cli user limit`".into(),
        ProblemKind::HistoryNearLimit => "use `raft-cli compact` or --history-max".into(),
        ProblemKind::AlarmRaised => "`etcdctl alarm disarm` ends it".into(),
        ProblemKind::BackupNeedsMajority => "use `raft-kv recover`".into(),
        ProblemKind::InitialMembersDiffer => "check --cluster".into(),
        ProblemKind::RestoredDifferently => {
            "give `raft-kv restore` the same file, --revision-jump, --open-access and --keep-leases"
                .into()
        }
        ProblemKind::NotAMember => "use `raft-cli member add`; if the cluster is not formed yet, \
            start this node with --cluster instead of --join; if all nodes have lost their data, \
            restore a backup"
            .into(),
        ProblemKind::Isolated => "they belong in --dial-override; if the members are down, \
            start them; if they are gone for good and another node leads, replace this node; \
            if the quorum is lost permanently, see docs/operations/recovery.md"
            .into(),
        ProblemKind::StandbyWiped => "start it with --join, and wait for --replace-after".into(),
        ProblemKind::MemberWiped { node, address } => {
            format!(
                "start it with --join, then run {}",
                member_add_command(*node, address, "")
            )
        }
        ProblemKind::MemberDown { node, address, tls } => serve_command(*node, address, "", *tls),
        ProblemKind::InitialMemberDown {
            node,
            address,
            tls,
            cluster,
        } => {
            let options = format!(" --cluster {}", shell_quote(cluster));
            serve_command(*node, address, &options, *tls)
        }
        ProblemKind::MemberUnstarted {
            node,
            address,
            tls,
            promotable,
        } => {
            let start = serve_command(*node, address, " --join", *tls);
            format!("run {start}{}", promote_advice(*node, *promotable))
        }
        _ => return for_security_of_store(kind),
    })
}

fn for_security_of_store(kind: &ProblemKind) -> Option<String> {
    Some(match kind {
        ProblemKind::CommonNameIgnored => "to accept it, use --common-name-users".into(),
        ProblemKind::NeedsTlsEverywhere => {
            "start all nodes with --tls-dir and without --tls-migrate".into()
        }
        ProblemKind::AccessOpen => "add your users, and run `raft-cli access close`".into(),
        ProblemKind::TokensExpire => {
            "create a new one for the client, and revoke the old one, with `raft-cli user token`"
                .into()
        }
        ProblemKind::NeedsTls => "for TLS, start this node with --tls-dir".into(),
        ProblemKind::TlsMigration => {
            "when all clients use TLS, restart this node without --tls-migrate".into()
        }
        ProblemKind::TlsMismatch => "check --tls-dir of both nodes".into(),
        _ => return for_any_application(kind),
    })
}

fn for_store_under_systemd(kind: &ProblemKind) -> Option<String> {
    Some(match kind {
        ProblemKind::MemberDown { address, .. }
        | ProblemKind::InitialMemberDown { address, .. } => {
            format!("`{}`", start_service_command(address))
        }
        ProblemKind::MemberUnstarted {
            node,
            address,
            promotable,
            ..
        } => {
            let start = start_service_command(address);
            format!("run `{start}`{}", promote_advice(*node, *promotable))
        }
        _ => return for_store(kind),
    })
}

fn for_any_application(kind: &ProblemKind) -> Option<String> {
    Some(match kind {
        ProblemKind::DetailsInStatus => "see `raft-cli status`".into(),
        ProblemKind::NeedsUpgrade => "`raft-cli status` names the nodes to upgrade".into(),
        ProblemKind::CertificateExpires => "renew it with `raft-cli certs renew`".into(),
        ProblemKind::ClientCertificatesExpire => {
            "renew it, and restart a client that keeps its connection".into()
        }
        ProblemKind::SecuritySettingDiffers => "make it equal on all nodes".into(),
        ProblemKind::InitialMembersOutdated => format!(
            "use `raft-cli member add` or `raft-cli member update`; \
            without a quorum, first restart the nodes with {DIAL_OVERRIDE_OPTION}"
        ),
        ProblemKind::NotAMember => "use `raft-cli member add`".into(),
        ProblemKind::Joining {
            node,
            address,
            voter,
        } => member_add_command(*node, address, if *voter { " --voter" } else { "" }),
        ProblemKind::MustJoin => format!("start it with {JOIN_OPTION}"),
        ProblemKind::NeedsForce => "to do it anyway, use --force".into(),
        ProblemKind::UnreachableAtAddress { node } => {
            format!("if the address has changed, run `raft-cli member update {node} HOST:PORT`")
        }
        ProblemKind::SlowLeader => "or run `raft-cli leader move`".into(),
        ProblemKind::ReplacementsPaused => "to end this pause, run `raft-cli member resume`".into(),
        ProblemKind::MemberMoved { node, address } => {
            format!("`raft-cli member update {node} {}`", shell_quote(address))
        }
        ProblemKind::MemberWiped { node, address } => {
            format!(
                "start it with {JOIN_OPTION}, then run {}",
                member_add_command(*node, address, "")
            )
        }
        ProblemKind::MemberReplaced {
            node,
            address,
            standby,
        } => member_add_command(*node, address, if *standby { " --standby" } else { "" }),
        ProblemKind::MemberDown { address, .. } | ProblemKind::MemberUnhealthy { address } => {
            format!("`raft-cli --endpoints {} status`", shell_quote(address))
        }
        ProblemKind::MemberUnstarted {
            node, promotable, ..
        } => {
            let promote = promote_advice(*node, *promotable);
            format!("start its application with `NodeConfig::joining`{promote}")
        }
        ProblemKind::MemberBehind => "`raft-cli status --watch`".into(),
        ProblemKind::ReplicaDivergence => {
            "keep all data directories, and see `raft-cli check`".into()
        }
        _ => return None,
    })
}

/// Returns advice on how to create a backup, if the given file is a node's snapshot or an etcd
/// snapshot instead.
#[must_use]
pub fn for_backup(error: &BackupError) -> Option<&'static str> {
    match error {
        BackupError::NodeSnapshot { .. } => {
            Some("`raft-kv recover` creates a backup from the directory")
        }
        BackupError::EtcdSnapshot { .. } => Some("start etcd from it, and use `raft-kv from-etcd`"),
        _ => None,
    }
}

fn member_add_command(node: u64, address: &str, options: &str) -> String {
    format!(
        "`raft-cli member add {node} {}{options}`",
        shell_quote(address)
    )
}

fn promote_advice(node: u64, promotable: bool) -> String {
    if promotable {
        format!("; then `raft-cli member promote {node}` waits until it votes")
    } else {
        String::new()
    }
}

/// Formats the `raft-kv serve` command that starts a node.
fn serve_command(node: u64, address: &str, options: &str, tls: bool) -> String {
    let tls = if tls { " --tls-dir TLS_DIR" } else { "" };
    let address = shell_quote(address);
    format!("`raft-kv serve --id {node} --listen {address} --data-dir DIR{options}{tls}`")
}

/// Formats the command that starts the systemd service on the host of `address`. With `raft-kv
/// serve`, root would create files that the service cannot open.
fn start_service_command(address: &str) -> String {
    let host = shell_quote(host_of(address));
    format!("ssh root@{host} systemctl start raft-kv")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_advice_ends_with_command(kind: &ProblemKind, command: &str) {
        let advice = STORE.advice(kind).unwrap();
        assert!(advice.ends_with(&format!("`{command}`")), "{advice}");
    }

    #[test]
    fn only_the_store_advisor_suggests_raft_kv_serve() {
        let down = |tls| ProblemKind::MemberDown {
            node: 3,
            address: "n3:1".into(),
            tls,
        };
        let initial = ProblemKind::InitialMemberDown {
            node: 3,
            address: "n3:1".into(),
            tls: false,
            cluster: "1=n1:1,3=n3:1".into(),
        };

        let serve = "raft-kv serve --id 3 --listen n3:1 --data-dir DIR";
        assert_advice_ends_with_command(&down(false), serve);
        assert_advice_ends_with_command(&down(true), &format!("{serve} --tls-dir TLS_DIR"));
        assert_advice_ends_with_command(&initial, &format!("{serve} --cluster 1=n1:1,3=n3:1"));

        let ask = "`raft-cli --endpoints n3:1 status`";
        assert_eq!(ANY_APPLICATION.advice(&down(false)).unwrap(), ask);
        assert_eq!(ANY_APPLICATION.advice(&ProblemKind::EntriesLost), None);
    }

    #[test]
    fn suggested_commands_contain_the_details_of_the_problem() {
        let replaced = |standby| ProblemKind::MemberReplaced {
            node: 3,
            address: "n3:1".into(),
            standby,
        };
        assert_advice_ends_with_command(&replaced(false), "raft-cli member add 3 n3:1");
        assert_advice_ends_with_command(&replaced(true), "raft-cli member add 3 n3:1 --standby");
        assert_advice_ends_with_command(
            &ProblemKind::HistoryLost { revision: 21 },
            "raft-cli compact 22",
        );
        assert_advice_ends_with_command(&ProblemKind::MemberBehind, "raft-cli status --watch");
        assert_advice_ends_with_command(&ProblemKind::ReplacementsPaused, "raft-cli member resume");
    }

    #[test]
    fn systemd_advice_starts_the_service_on_the_members_host() {
        let down = ProblemKind::MemberDown {
            node: 3,
            address: "10.0.0.3:7101".into(),
            tls: false,
        };
        assert_eq!(
            STORE_UNDER_SYSTEMD.advice(&down).unwrap(),
            "`ssh root@10.0.0.3 systemctl start raft-kv`"
        );
        let ipv6 = start_service_command("[::1]:7101");
        assert_eq!(ipv6, "ssh root@::1 systemctl start raft-kv");
    }
}
