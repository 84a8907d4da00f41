//! Decides after which time without traffic a group quiesces, and a replica falls asleep.

use std::time::Duration;

use crate::{config::LEASE, node::load::Level};

/// The interval at which a leader checks whether its group can quiesce.
pub(crate) const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Over this time, the heartbeats of a group cost more than it does to quiesce and wake it.
const SPARSE_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest idle time before a sleep. No lease outlasts it.
const MIN_IDLE_TIME: Duration = LEASE.saturating_mul(2);
/// The shortest idle time of a replica without other members, which has granted no lease. It keeps
/// a burst over many partitions from having all their instances at once.
pub(crate) const MIN_SOLE_IDLE_TIME: Duration = Duration::from_millis(20);

/// The idle times after which a replica rests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rest {
    pub(crate) quiesce: Duration,
    pub(crate) sleep: Duration,
}

/// How crowded a node is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crowding {
    pub(crate) awake: Level,
    pub(crate) instances: Level,
    /// Whether the memory lacks room for an instance of each replica.
    pub(crate) lacks_memory: bool,
}

/// The part of a replica in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// A leader without other members.
    Sole,
    QuiescedFollower,
    #[default]
    Other,
}

/// What a replica has done lately.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct History {
    pub(crate) role: Role,
    /// Whether it leads a member that lacks entries.
    pub(crate) lacks_member: bool,
    /// Whether its instance has received no record.
    pub(crate) is_unused: bool,
    /// The time between its last two entries.
    pub(crate) pause: Duration,
    /// The duration of its last sleep.
    slept: Option<Duration>,
    /// The idle time before a sleep on a crowded node. It grows if sleeps are short, so that slow
    /// traffic does not start an instance for each record.
    patience: Duration,
}

impl History {
    pub(crate) fn note_sleep(&mut self, duration: Duration, usual: Rest) {
        // The first sleep ends with the first use, which says nothing about the next one.
        let is_short = self.slept.is_some() && duration < usual.sleep;
        let doubled = self.patience.saturating_add(duration).saturating_mul(2);
        self.patience = match is_short {
            true => doubled.min(usual.sleep),
            false => Duration::ZERO,
        };
        self.slept = Some(duration);
    }
}

/// Returns the idle times of a replica. `usual` are those of a node with few replicas.
pub(crate) fn rest_after(usual: Rest, node: Crowding, replica: History) -> Rest {
    let is_sparse = replica.pause >= SPARSE_INTERVAL && node.instances > Level::Few;
    // Thousands of groups can wait for an election like the one that has woken this one.
    let blocks_wakes = replica.is_unused && node.lacks_memory;
    let quiesce = match is_sparse || blocks_wakes || node.awake >= Level::Crowded {
        true => usual.quiesce.min(IDLE_CHECK_INTERVAL),
        false => usual.quiesce,
    };
    let instances = match replica.lacks_member && node.lacks_memory {
        // Only a sleeping leader catches that member up without a wake of the whole group.
        true => node.instances.max(Level::Crowded),
        false => node.instances,
    };
    let wanted = match (instances, replica.role, replica.slept) {
        (Level::Many, Role::Sole, _) | (Level::Crowded, ..) => replica.patience,
        (Level::Few | Level::Many, ..) => usual.sleep,
        // Patience must not let a scan of all partitions keep all their instances.
        (Level::Full, _, Some(slept)) if slept < MIN_IDLE_TIME => {
            replica.patience.min(MIN_IDLE_TIME)
        }
        (Level::Full, ..) => Duration::ZERO,
    };
    let shortest = match (instances, replica.role, replica.slept) {
        // A returning node starts thousands of instances in a second, each for one message.
        (_, Role::Sole, _) | (Level::Full, Role::QuiescedFollower, None) => MIN_SOLE_IDLE_TIME,
        _ => MIN_IDLE_TIME,
    };
    Rest {
        quiesce,
        sleep: wanted.max(shortest),
    }
}

#[cfg(test)]
mod tests {
    use super::{Level::*, Role::*, *};

    const USUAL: Rest = Rest {
        quiesce: Duration::from_secs(10),
        sleep: Duration::from_secs(50),
    };

    fn node(awake: Level, instances: Level, lacks_memory: bool) -> Crowding {
        Crowding {
            awake,
            instances,
            lacks_memory,
        }
    }

    #[test]
    fn a_group_quiesces_early_only_beside_many_others() {
        for (node, pause_ms, is_unused, expected_ms) in [
            (node(Few, Few, false), 2000, true, 10_000),
            (node(Many, Many, false), 1999, true, 10_000),
            (node(Few, Many, false), 2000, false, 250),
            (node(Crowded, Few, false), 0, false, 250),
            (node(Few, Few, true), 0, false, 10_000),
            (node(Few, Few, true), 0, true, 250),
        ] {
            let replica = History {
                pause: Duration::from_millis(pause_ms),
                is_unused,
                ..History::default()
            };
            let quiesce = rest_after(USUAL, node, replica).quiesce;
            assert_eq!(quiesce.as_millis(), expected_ms, "{node:?}, {replica:?}");
        }
    }

    #[test]
    fn a_replica_sleeps_by_the_memory_of_its_node_and_by_its_last_sleeps() {
        for (instances, role, lacks_member, sleeps, expected_ms) in [
            (Few, Sole, false, &[][..], 50_000),
            (Many, Other, false, &[], 50_000),
            // A replica with other members outlasts its lease.
            (Many, Sole, false, &[], 20),
            (Crowded, QuiescedFollower, false, &[], 1700),
            (Full, Other, false, &[], 1700),
            (Few, Other, true, &[], 1700),
            // Only the first sleep of a follower is an exception.
            (Full, QuiescedFollower, false, &[], 20),
            (Full, QuiescedFollower, false, &[60], 1700),
            // Slow traffic keeps its instance after two sleeps, and a long sleep ends that.
            (Crowded, Sole, false, &[5], 20),
            (Crowded, Sole, false, &[5, 5], 10_000),
            (Crowded, Other, false, &[5; 200], 50_000),
            (Crowded, Sole, false, &[5, 5, 60], 20),
            // On a node with twice its instances, only traffic with shorter pauses does.
            (Full, Sole, false, &[5, 5], 20),
            (Full, Sole, false, &[5, 5, 1], 1700),
        ] {
            let mut replica = History {
                role,
                lacks_member,
                ..History::default()
            };
            for seconds in sleeps {
                replica.note_sleep(Duration::from_secs(*seconds), USUAL);
            }
            let sleep = rest_after(USUAL, node(Few, instances, true), replica).sleep;
            assert_eq!(sleep.as_millis(), expected_ms, "{instances:?}, {replica:?}");
        }
    }
}
