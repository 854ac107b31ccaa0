//! Medians with their spread. The benchmark of the log uses this file too.

/// The median, the minimum and the maximum.
#[derive(Clone, Copy)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    pub fn of(values: impl IntoIterator<Item = f64>) -> Spread {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let at = |position: usize| values.get(position).copied().unwrap_or(f64::NAN);
        Spread {
            median: at(values.len() / 2),
            min: at(0),
            max: at(values.len().wrapping_sub(1)),
        }
    }

    /// Formats the values as `median (minimum–maximum)`, with this many decimal places.
    pub fn show(self, digits: usize) -> String {
        let Spread { median, min, max } = self;
        format!("{median:.digits$} ({min:.digits$}–{max:.digits$})")
    }
}
