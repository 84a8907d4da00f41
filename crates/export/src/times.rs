//! A stored range of times.

use quipu_client::TimestampMs;
use quipu_options::{ExportArgs, TimeRange};
use serde::{Deserialize, Serialize};

/// In milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Times {
    pub(crate) from: Option<i64>,
    pub(crate) to: Option<i64>,
}

impl Times {
    pub(crate) fn of(args: &ExportArgs) -> Option<Self> {
        let times = args.times();
        let is_exact = times != TimeRange::default() && !args.completeness.approximate_times;
        is_exact.then(|| Self {
            from: times.from.map(TimestampMs::get),
            to: times.to.map(TimestampMs::get),
        })
    }

    pub(crate) fn contains(self, time: TimestampMs) -> bool {
        self.from.is_none_or(|it| time.get() >= it) && self.to.is_none_or(|it| time.get() < it)
    }

    pub(crate) fn options(self) -> String {
        let mut options = Vec::new();
        for (name, time) in [("from", self.from), ("to", self.to)] {
            if let Some(time) = time.and_then(|it| TimestampMs::new(it).to_rfc3339()) {
                options.push(format!("--{name} @{time}"));
            }
        }
        options.join(" ")
    }
}
