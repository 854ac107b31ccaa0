//! Platform-specific code: socket options, the limits on open files and memory, and CPU scheduling.

use std::io;
use std::time::Duration;

use tokio::net::TcpSocket;

pub(crate) use scheduler::*;

/// How much longer than on Linux a sleep may take on an idle machine. To save power, macOS and
/// Windows let timers expire together.
pub(crate) const TIMER_SLACK: Duration = if cfg!(target_os = "linux") {
    Duration::ZERO
} else {
    Duration::from_millis(20)
};

/// Lets an IPv6 socket accept connections over IPv4.
pub(crate) fn enable_dual_stack(socket: &TcpSocket) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_ipv6_v6only(socket, false)?)
}

/// Sets `SO_REUSEADDR`, so that a node can restart while its old connections linger.
pub(crate) fn allow_address_reuse(socket: &TcpSocket) -> io::Result<()> {
    // Windows allows the restart anyway, and there the option would let two nodes share a port.
    if cfg!(windows) {
        return Ok(());
    }
    socket.set_reuseaddr(true)
}

/// The number of files and sockets that this process may open. None if there is no limit.
pub(crate) fn open_files_max() -> Option<u64> {
    cfg_select! {
        unix => rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        _ => None,
    }
}

/// The memory of the machine, or the limit of this process's cgroup if that is lower. None if the
/// system does not tell.
pub(crate) fn memory_bytes() -> Option<u64> {
    cfg_select! {
        target_os = "linux" => {
            let system = rustix::system::sysinfo();
            let machine = system.totalram as u64 * u64::from(system.mem_unit);
            // Without a limit of cgroup v2, a file is missing, or says "max".
            let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
            let cgroup = read("/proc/self/cgroup");
            let cgroup = cgroup.trim_end().trim_start_matches("0::");
            let limit = read(&format!("/sys/fs/cgroup{cgroup}/memory.max"));
            Some(limit.trim_end().parse().unwrap_or(u64::MAX).min(machine))
        }
        _ => None,
    }
}

#[cfg(target_os = "linux")]
mod scheduler {
    use std::time::Duration;
    use std::{fs, io};

    use rustix::time::{ClockId, clock_gettime};

    /// The increment of the nice value for a background thread. See nice(2).
    const NICENESS: i32 = 10;

    pub(crate) fn thread_id() -> i32 {
        rustix::thread::gettid().as_raw_nonzero().get()
    }

    /// Returns a thread's CPU time, and how long it has waited for a CPU.
    pub(crate) fn thread_times(thread: i32) -> Option<(Duration, Duration)> {
        let text = fs::read_to_string(format!("/proc/self/task/{thread}/schedstat")).ok()?;
        let parse = |nanos: &str| nanos.parse().ok().map(Duration::from_nanos);
        let mut times = text.split(' ').map(parse);
        Some((times.next()??, times.next()??))
    }

    pub(crate) fn process_time() -> Duration {
        Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
    }

    /// Returns the number of cores that this thread may use, which can change at run time.
    pub(crate) fn cores() -> u32 {
        rustix::thread::sched_getaffinity(None).map_or(1, |cores| cores.count())
    }

    /// Lowers the current thread's priority. Repeated calls lower it further.
    pub(crate) fn lower_thread_priority() -> io::Result<()> {
        rustix::process::nice(NICENESS)?;
        Ok(())
    }
}

/// Stubs for systems that do not report a thread's CPU times. Without those times, the other values
/// have no effect.
#[cfg(not(target_os = "linux"))]
mod scheduler {
    use std::io;
    use std::time::Duration;

    pub(crate) fn thread_id() -> i32 {
        0
    }

    pub(crate) fn thread_times(_thread: i32) -> Option<(Duration, Duration)> {
        None
    }

    pub(crate) fn process_time() -> Duration {
        Duration::ZERO
    }

    pub(crate) fn cores() -> u32 {
        1
    }

    /// Does nothing, because `nice` would change the priority of the whole process.
    pub(crate) fn lower_thread_priority() -> io::Result<()> {
        Ok(())
    }
}
