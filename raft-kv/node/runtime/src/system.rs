//! What depends on the operating system: options of sockets, limits, and the scheduler.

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
pub(crate) fn accept_ipv4_too(socket: &TcpSocket) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_ipv6_v6only(socket, false)?)
}

/// Lets a node start again while connections of its last start linger.
pub(crate) fn allow_restart(socket: &TcpSocket) -> io::Result<()> {
    // Windows allows that anyway. There, the option would let two nodes listen on the same port.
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

#[cfg(target_os = "linux")]
mod scheduler {
    use std::time::Duration;
    use std::{fs, io};

    use rustix::time::{ClockId, clock_gettime};

    /// See nice(2).
    const NICENESS: i32 = 10;

    pub(crate) fn thread_id() -> i32 {
        rustix::thread::gettid().as_raw_nonzero().get()
    }

    /// How long a thread has run, and how long it has waited for a processor.
    pub(crate) fn thread_times(thread: i32) -> Option<(Duration, Duration)> {
        let text = fs::read_to_string(format!("/proc/self/task/{thread}/schedstat")).ok()?;
        let parse = |nanos: &str| nanos.parse().ok().map(Duration::from_nanos);
        let mut times = text.split(' ').map(parse);
        Some((times.next()??, times.next()??))
    }

    pub(crate) fn process_time() -> Duration {
        Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
    }

    /// How many cores this thread may use. That can change while it runs.
    pub(crate) fn cores() -> u32 {
        rustix::thread::sched_getaffinity(None).map_or(1, |cores| cores.count())
    }

    /// Each call lowers the priority of this thread further.
    pub(crate) fn lower_thread_priority() -> io::Result<()> {
        rustix::process::nice(NICENESS)?;
        Ok(())
    }
}

/// Other systems do not tell the times of a thread. Without these, the other values decide nothing.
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
