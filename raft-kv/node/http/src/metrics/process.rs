//! Measures the memory, processor time and file descriptors of this process.

use std::fs;
use std::time::Duration;

/// Resources of this process. A field is none if the operating system does not report it.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(super) resident_bytes: Option<u64>,
    pub(super) cpu: Option<Duration>,
    pub(super) open_files: Option<u64>,
    pub(super) open_files_max: Option<u64>,
    /// Unix time.
    pub(super) started: Option<Duration>,
}

impl Process {
    /// Reads `/proc`, see proc(5).
    pub(crate) fn read() -> Self {
        let text = |path| fs::read_to_string(path).unwrap_or_default();
        let stat = text("/proc/self/stat");
        let limits = text("/proc/self/limits");

        // The second field is the name in parentheses. It may contain spaces, so start after it.
        let fields: Vec<u64> = stat.rsplit_once(") ").map_or_else(Vec::new, |(_, fields)| {
            let fields = fields.split(' ');
            fields.map(|field| field.parse().unwrap_or(0)).collect()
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
            cpu: field(14)
                .zip(field(15))
                .map(|(user, system)| ticks(user + system)),
            open_files: fs::read_dir("/proc/self/fd")
                .ok()
                .map(|files| files.count() as u64),
            open_files_max: value(&limits, "Max open files "),
            started: booted
                .zip(field(22))
                .map(|(booted, since)| booted + ticks(since)),
        }
    }
}
