//! Runs parts that only compute beside parts that often wait.

use std::thread;

use super::{Mode, Part};

/// Lists that run at the same time. The parts of each list run one after the other.
pub(crate) struct Stage {
    pub(crate) foreground: &'static [&'static str],
    /// Parts that only compute, and so may run at low priority.
    pub(crate) background: &'static [&'static [&'static str]],
}

impl Stage {
    /// The names of all its parts.
    pub(crate) fn names(&self) -> Vec<&'static str> {
        [self.foreground, &self.background.concat()].concat()
    }

    /// Calls `start` for those of its parts that are selected, and returns the results.
    pub(crate) fn run<Run: Sync, T: Send>(
        &self,
        selected: &[&Part<Run>],
        start: impl Fn(&Part<Run>, Mode) -> T + Sync,
    ) -> Vec<T> {
        let find = |name: &&str| selected.iter().copied().find(|part| part.name == *name);
        let mut lists = std::iter::once(&self.foreground)
            .chain(self.background)
            .map(|names| Vec::from_iter(names.iter().filter_map(find)))
            .filter(|parts| !parts.is_empty());

        let run = &|parts: Vec<&Part<Run>>, mode| -> Vec<T> {
            parts.iter().map(|part| start(part, mode)).collect()
        };

        // If no part of the foreground is selected, the next list takes its place.
        let foreground = lists.next().unwrap_or_default();
        thread::scope(|scope| {
            let spawn = |parts| scope.spawn(move || run(parts, Mode::Background));
            let threads: Vec<_> = lists.map(spawn).collect();

            let mut results = run(foreground, Mode::Foreground);
            for thread in threads {
                results.extend(thread.join().expect("the thread does not panic"));
            }
            results
        })
    }
}
