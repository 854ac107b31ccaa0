//! Reads the memory use, CPU time and open files of this process from the operating system.

use std::time::Duration;

/// The resource usage of this process. A field is `None` if the operating system does not report
/// it.
#[derive(Debug, Default)]
pub(crate) struct ProcessStats {
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) cpu_time: Option<Duration>,
    pub(crate) open_files: Option<u64>,
    pub(crate) open_files_max: Option<u64>,
    /// The start time of the process, since the Unix epoch.
    pub(crate) start_time: Option<Duration>,
}

impl ProcessStats {
    /// Returns no values, because resource usage is measured only on Linux.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn read() -> Self {
        Self::default()
    }

    /// Reads the resource usage from `/proc`, see proc(5).
    #[cfg(target_os = "linux")]
    pub(crate) fn read() -> Self {
        use std::fs;

        let text = |path| fs::read_to_string(path).unwrap_or_default();
        let stat = text("/proc/self/stat");
        let limits = text("/proc/self/limits");

        // The second field is the name in parentheses. It may contain spaces, so start after it.
        let fields: Vec<u64> = stat.rsplit_once(") ").map_or_else(Vec::new, |(_, rest)| {
            rest.split(' ')
                .map(|field| field.parse().unwrap_or(0))
                .collect()
        });
        // proc(5) numbers the fields from 1, and the first two were skipped.
        let field = |number: usize| fields.get(number - 3).copied();
        let ticks = |ticks| {
            Duration::from_secs(ticks)
                / u32::try_from(rustix::param::clock_ticks_per_second()).unwrap_or(100)
        };

        let system = text("/proc/stat");
        let value = |text: &str, name| {
            let line = text.lines().find_map(|line| line.strip_prefix(name))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        let booted = value(&system, "btime ").map(Duration::from_secs);

        Self {
            resident_bytes: field(24).map(|pages| pages * rustix::param::page_size() as u64),
            cpu_time: field(14)
                .zip(field(15))
                .map(|(user, system)| ticks(user + system)),
            open_files: fs::read_dir("/proc/self/fd")
                .ok()
                .map(|files| files.count() as u64),
            open_files_max: value(&limits, "Max open files "),
            start_time: booted
                .zip(field(22))
                .map(|(booted, since)| booted + ticks(since)),
        }
    }
}
