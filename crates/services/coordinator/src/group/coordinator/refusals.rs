//! Logs the members that a limit refuses. Clients repeat their requests, so each group has one line
//! in an interval.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    Now,
    group::names::{GroupError, GroupId},
};

#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    /// The groups that have a line in the interval.
    groups: BTreeSet<GroupId>,
    interval_end: Duration,
}

impl RefusalLog {
    const INTERVAL: Duration = Duration::from_secs(60);
    /// A client can invent the names of groups.
    const MAX_GROUPS: usize = 20;

    pub(super) fn note(&mut self, now: Now, group: &GroupId, error: &GroupError) {
        if self.is_news(now, group, error) {
            tracing::warn!(group = group.as_str(), %error, "a limit has refused a member of a group");
        }
    }

    fn is_news(&mut self, now: Now, group: &GroupId, error: &GroupError) -> bool {
        let is_limit = matches!(
            error,
            GroupError::LimitReached { .. }
                | GroupError::CoordinatorFull { .. }
                | GroupError::OutOfMemory { .. }
        );
        if is_limit && self.interval_end <= now.elapsed {
            self.interval_end = now.elapsed + Self::INTERVAL;
            self.groups.clear();
        }
        is_limit && self.groups.len() < Self::MAX_GROUPS && self.groups.insert(group.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refused_group_has_one_line_in_a_minute() {
        let mut log = RefusalLog::default();
        let (full, other) = (
            GroupError::OutOfMemory { max: 1 },
            GroupError::RebalanceInProgress,
        );
        for (second, group, error, is_logged) in [
            (0, "a", &other, false),
            (1, "a", &full, true),
            (2, "a", &full, false),
            (3, "b", &full, true),
            (61, "a", &full, true),
        ] {
            let now = Now::at(Duration::from_secs(second));
            let group = GroupId::new(group).unwrap();
            assert_eq!(log.is_news(now, &group, error), is_logged, "{second}");
        }
    }
}
