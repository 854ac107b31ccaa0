//! The CPU time, memory, threads and descriptors of a process. Each function fails if there is no
//! process with this id, and on other systems than Linux.

use std::time::Duration;
use std::{fs, io};

/// Linux reports CPU time in these units, on every platform.
const TICK: Duration = Duration::from_millis(10);

/// The user and system time that a process has used.
pub fn cpu_time(id: u32) -> io::Result<Duration> {
    sum_of_times(id, 2)
}

/// Like [`cpu_time`], and adds the time of all descendants that were waited for.
pub fn cpu_time_with_children(id: u32) -> io::Result<Duration> {
    sum_of_times(id, 4)
}

/// Adds up the first `count` of these times: user, system, children's user, children's system.
fn sum_of_times(id: u32, count: usize) -> io::Result<Duration> {
    let stat = read(id, "stat")?;

    // The name of the process may contain any characters. After it, the times begin at the 12th
    // field.
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let times = fields.split_whitespace().skip(11).take(count);
    times
        .map(|ticks| Ok(TICK * ticks.parse().map_err(io::Error::other)?))
        .sum()
}

/// The resident memory of a process.
pub fn resident_kib(id: u32) -> io::Result<u64> {
    status_kib(id, "VmRSS:")
}

/// The most resident memory that a process has ever had.
pub fn peak_resident_kib(id: u32) -> io::Result<u64> {
    status_kib(id, "VmHWM:")
}

/// The resident memory of a process, without the code of its binary and other files.
pub fn anonymous_kib(id: u32) -> io::Result<u64> {
    status_kib(id, "RssAnon:")
}

/// The number of threads of a process.
pub fn threads(id: u32) -> io::Result<u64> {
    count_entries(id, "task")
}

/// The number of open file descriptors of a process.
pub fn descriptors(id: u32) -> io::Result<u64> {
    count_entries(id, "fd")
}

fn count_entries(id: u32, folder: &str) -> io::Result<u64> {
    Ok(fs::read_dir(format!("/proc/{id}/{folder}"))?.count() as u64)
}

fn status_kib(id: u32, label: &str) -> io::Result<u64> {
    let status = read(id, "status")?;
    let Some(amount) = status.lines().find_map(|line| line.strip_prefix(label)) else {
        return Err(has_ended(id));
    };

    let kib = amount.trim().trim_end_matches(" kB");
    kib.parse().map_err(io::Error::other)
}

fn read(id: u32, file: &str) -> io::Result<String> {
    if !cfg!(target_os = "linux") {
        return Err(io::Error::other("only Linux can measure a process"));
    }
    fs::read_to_string(format!("/proc/{id}/{file}")).map_err(|_| has_ended(id))
}

fn has_ended(id: u32) -> io::Error {
    io::Error::other(format!("process {id} has ended"))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn peak_resident_memory_includes_freed_memory() {
        let id = std::process::id();
        drop(std::hint::black_box(vec![1_u8; 64 << 20]));

        assert!(peak_resident_kib(id).unwrap() > 60 << 10);
        assert!(resident_kib(id).unwrap() < 60 << 10);
    }

    #[test]
    fn sleeping_process_uses_little_cpu_time() {
        let mut sleep = crate::hermetic_command("sleep");
        let process = crate::Process::start(sleep.arg("1000")).unwrap();
        let id = process.id();
        assert!(cpu_time(id).unwrap() < Duration::from_secs(1));

        drop(process);
        assert!(cpu_time(id).is_err());
    }
}
