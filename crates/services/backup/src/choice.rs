//! Selects the point for the restore of a cluster.
//!
//! An incomplete point can mark an input as processed although it lacks the output. A single topic
//! is restored without positions, so its newest point is always the best one.

use quipu_bucket::PointName;
use quipu_metadata::BrokerError;
use quipu_model::TimestampMs;

use super::refused;

const RISK: &str = "groups and queues can skip work whose output it lacks";

#[derive(Debug)]
pub(super) struct Choice {
    pub(super) name: PointName,
    pub(super) note: Option<String>,
}

/// Returns the last complete one of the points up to `at`, or the point of exactly that time.
pub(super) fn choose_point(
    points: &[PointName],
    at: Option<TimestampMs>,
) -> Result<Choice, BrokerError> {
    let newest = *points
        .last()
        .ok_or_else(|| refused("there is no restore point"))?;
    let time = newest.time.to_rfc3339().unwrap_or_default();
    let complete = points.iter().rfind(|it| it.partitions_behind == 0);
    let (name, note) = match complete {
        Some(complete) if *complete == newest => (newest, None),
        _ if at == Some(newest.time) => (newest, Some(format!("the point is incomplete: {RISK}"))),
        Some(complete) => {
            let note = format!(
                "this is the last complete point; `--at {time}` selects the newest one, which has later records, but {RISK}"
            );
            (*complete, Some(note))
        }
        None => {
            return Err(refused(format!(
                "no restore point is complete: `--at {time}` selects the newest one, but {RISK}"
            )));
        }
    };
    Ok(Choice { name, note })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_exact_time_selects_an_incomplete_point() {
        let point = |time, partitions_behind| PointName {
            time: TimestampMs::new(time),
            partitions_behind,
            cluster: uuid::Uuid::nil(),
            needs_since: TimestampMs::new(time),
        };
        let points = [point(10, 1), point(20, 0), point(30, 0), point(40, 2)];
        // The number of points, `at`, and the chosen time with whether it has a note.
        for (count, at, expected) in [
            (3, None, Some((30, false))),
            (4, None, Some((30, true))),
            (4, Some(45), Some((30, true))),
            (4, Some(40), Some((40, true))),
            (1, None, None),
            (1, Some(15), None),
            (1, Some(10), Some((10, true))),
        ] {
            let choice = choose_point(&points[..count], at.map(TimestampMs::new)).ok();
            let chosen = choice.map(|it| (it.name.time.get(), it.note.is_some()));
            assert_eq!(chosen, expected, "{count} points, at {at:?}");
        }
    }
}
