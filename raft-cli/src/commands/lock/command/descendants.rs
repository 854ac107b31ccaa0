//! Finds the processes that a command has started, in whatever process group they are.
//!
//! Shells and `timeout` create process groups, and `su` or `script` even create sessions. Only a
//! *daemon* does not belong to the command: a process in another session whose parent has ended.

use std::collections::{HashMap, HashSet};

use nix::unistd::{Pid, getsid};
use rustix::process::{WaitId, WaitIdOptions, getpid, waitid};

/// An entry of the system's process table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: i32,
    parent: i32,
    pub(super) group: i32,
    session: i32,
}

/// Tracks which descendants of this process belong to the command.
#[derive(Debug)]
pub(super) struct Descendants {
    /// The children from before the command, such as those of a shell that has become this process.
    unrelated: Vec<i32>,
    /// The session of this process, and those that the command's processes have created.
    sessions: HashSet<i32>,
    includes_daemons: bool,
}

impl Descendants {
    /// Begins the tracking. Call this before the command starts.
    pub(super) fn before_start() -> Self {
        let children = process_table().into_iter();
        let children = children.filter(|process| process.parent == own_id());
        // The id is 0 if the session began outside this PID namespace, which rustix does not allow.
        let session = getsid(None).map(Pid::as_raw);

        Self {
            unrelated: children.map(|child| child.id).collect(),
            sessions: session.into_iter().collect(),
            includes_daemons: false,
        }
    }

    /// Counts daemons as part of the command too. After the end of the watchdog, nobody can tell them
    /// from the processes that the command has waited for.
    pub(super) fn with_daemons(self) -> Self {
        Self {
            includes_daemons: true,
            ..self
        }
    }

    /// Lists the running processes of the command. Those that are found once are found again after
    /// their parents have ended, so call this before any signal that may end a parent.
    pub(super) fn find(&mut self) -> Vec<Process> {
        self.select(&process_table(), own_id())
    }

    fn select(&mut self, table: &[Process], root: i32) -> Vec<Process> {
        let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
        for process in table {
            children.entry(process.parent).or_default().push(*process);
        }

        // Orphans have become children of the root, so only their session tells them from daemons.
        let mut to_visit = children.remove(&root).unwrap_or_default();
        to_visit.retain(|child| {
            let is_daemon = !self.sessions.contains(&child.session);
            (self.includes_daemons || !is_daemon) && !self.unrelated.contains(&child.id)
        });

        let mut found = Vec::new();
        while let Some(process) = to_visit.pop() {
            self.sessions.insert(process.session);
            to_visit.extend(children.remove(&process.id).unwrap_or_default());
            found.push(process);
        }
        found
    }
}

fn own_id() -> i32 {
    getpid().as_raw_pid()
}

/// Reads the running processes from `/proc`, which only Linux has. Without a child, this process has
/// no descendants, so the table is not needed.
fn process_table() -> Vec<Process> {
    let peek_options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    if waitid(WaitId::All, peek_options).is_err() {
        return Vec::new();
    }

    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let read_process = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        // Reading fails if the process has ended meanwhile.
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        parse_running_process(id, &String::from_utf8_lossy(&stat))
    };
    entries.filter_map(read_process).collect()
}

/// Parses the file `stat` of a process, as proc_pid_stat(5) describes it. None for a zombie.
fn parse_running_process(id: i32, stat: &str) -> Option<Process> {
    /// The position of the number of threads, among the fields after the session.
    const THREAD_COUNT_POSITION: usize = 13;

    // The name of the program comes first, and may itself contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(") ")?;
    let mut fields = fields.split(' ');
    let state = fields.next()?;
    let process = Process {
        id,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        session: fields.next()?.parse().ok()?,
    };

    // A process whose main thread has ended looks like a zombie, while its other threads run.
    let has_ended = state == "Z" && fields.nth(THREAD_COUNT_POSITION)? == "1";
    (!has_ended).then_some(process)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: i32 = 10;

    /// Selects from processes with these ids, parents and sessions.
    fn select(descendants: &mut Descendants, table: &[(i32, i32, i32)]) -> Vec<i32> {
        let to_process = |&(id, parent, session)| Process {
            id,
            parent,
            group: id,
            session,
        };
        let table: Vec<_> = table.iter().map(to_process).collect();

        let found = descendants.select(&table, ROOT);
        let mut ids: Vec<_> = found.iter().map(|process| process.id).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn only_daemons_and_earlier_children_do_not_belong_to_the_command() {
        let mut descendants = Descendants {
            unrelated: vec![11],
            sessions: HashSet::from([1]),
            includes_daemons: false,
        };
        let [sibling, earlier, daemon] = [(9, 1, 1), (11, ROOT, 1), (20, ROOT, 20)];
        let [command, orphan, awaited] = [(12, ROOT, 1), (13, ROOT, 1), (14, 12, 14)];

        let table = [sibling, earlier, daemon, command, orphan, awaited];
        assert_eq!(select(&mut descendants, &table), [12, 13, 14]);

        // The end of its parent does not turn a known process into a daemon.
        assert_eq!(select(&mut descendants, &[daemon, (14, ROOT, 14)]), [14]);

        let table = [sibling, earlier, daemon];
        assert_eq!(select(&mut descendants.with_daemons(), &table), [20]);
    }

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended_whatever_its_name_is() {
        let parse = |state: &str, threads: u32| {
            let stat =
                format!("7 (a) Z b) {state} 4 5 6 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 9");
            parse_running_process(7, &stat)
        };
        let running = Some(Process {
            id: 7,
            parent: 4,
            group: 5,
            session: 6,
        });

        assert_eq!(parse("S", 1), running);
        assert_eq!(parse("Z", 2), running);
        assert_eq!(parse("Z", 1), None);
    }
}
