//! The objects in the bucket. Each change is compared with what lists and restore points name.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Range},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use quipu_bucket::{PointName, append_unstable, partition_lists};
use quipu_model::{Offset, PartitionKey, TimestampMs, TopicName};
use quipu_proto::internal::v1::RestorePoint;
use quipu_remote::Listing;
use tokio::time::Instant;

use super::{Log, POINT_INTERVAL_MS, RESTORE_WINDOW_MS, store::MAX_LISTING_DELAY_MS};
use crate::invariants::{Check, Invariants, violated};

const OWNER: &str = "owner";
/// The nodes keep four claims, and delete the fifth right after a new one.
const MAX_CLAIMS: usize = 5;
const CHECKSUM_BYTES: usize = 4;

#[derive(Debug)]
pub(super) struct Contents {
    invariants: Invariants,
    /// Includes the deleted objects, which a late listing shows.
    objects: BTreeMap<String, Stored>,
    /// The paths in the newest list of each partition.
    named: BTreeMap<PartitionKey, BTreeSet<String>>,
    /// Includes the deleted points.
    points: BTreeMap<PointName, Point>,
    /// The offset after each acknowledged batch, with the time of the response.
    acknowledged: Vec<(Instant, Log, Offset)>,
}

#[derive(Debug)]
struct Stored {
    bytes: Bytes,
    created: Instant,
    deleted: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Point {
    stored_at: TimestampMs,
    /// False if the point is deleted, or had expired when it arrived.
    pub(super) is_valid: bool,
    /// Whether a node may take the point for corrupt, and build on an older one.
    was_garbled: bool,
    /// The offsets of each partition, by the name of its topic.
    pub(super) offsets: BTreeMap<String, Vec<Range<Offset>>>,
    /// The ends without the objects that show open transactions as aborted.
    pub(super) stable_ends: BTreeMap<String, Vec<Offset>>,
    paths: BTreeSet<String>,
}

impl Contents {
    pub(super) fn new(invariants: Invariants) -> Self {
        Self {
            invariants,
            objects: BTreeMap::new(),
            named: BTreeMap::new(),
            points: BTreeMap::new(),
            acknowledged: Vec::new(),
        }
    }

    pub(super) fn get(&self, path: &str) -> Option<Bytes> {
        let stored = self.objects.get(path).filter(|it| it.deleted.is_none());
        stored.map(|it| it.bytes.clone())
    }

    /// Returns the id of the cluster that may write.
    pub(super) fn owner(&self) -> Option<String> {
        Some(String::from_utf8_lossy(self.get(OWNER)?.trim_ascii()).into_owned())
    }

    /// Returns the next object in the same directory, or else the given one.
    pub(super) fn neighbor<'a>(&'a self, path: &'a str) -> &'a str {
        let directory = |it: &'a str| it.rsplit_once('/').map(|it| it.0);
        self.objects
            .range::<str, _>((Bound::Excluded(path), Bound::Unbounded))
            .find(|it| it.1.deleted.is_none())
            .map(|it| it.0.as_str())
            .filter(|it| directory(it).is_some() && directory(it) == directory(path))
            .unwrap_or(path)
    }

    /// Lists a directory, without the changes of the last `delay`.
    pub(super) fn list(&self, directory: &str, delay: Duration) -> Listing {
        let prefix = match directory {
            "" => String::new(),
            _ => format!("{directory}/"),
        };
        let is_seen = |at: Instant| at.elapsed() >= delay;
        let mut listing = Listing::default();
        for (path, stored) in self.objects.range(prefix.clone()..) {
            let Some(name) = path.strip_prefix(&prefix) else {
                break;
            };
            if stored.deleted.is_some_and(is_seen) || !is_seen(stored.created) {
                continue;
            }
            match name.split_once('/') {
                Some((first, _)) => listing.directories.push(first.to_owned()),
                None => listing.objects.push(name.to_owned()),
            }
        }
        listing.directories.dedup();
        listing
    }

    pub(super) fn put(&mut self, path: &str, bytes: Bytes, now: TimestampMs) {
        if let Some(name) = PointName::parse(path) {
            let check = self.add_point(name, &bytes, now);
            self.invariants.note(check);
        }
        let stored = Stored {
            bytes,
            created: Instant::now(),
            deleted: None,
        };
        self.objects.insert(path.to_owned(), stored);
    }

    pub(super) fn delete(&mut self, path: &str) {
        if let Some(point) = PointName::parse(path).and_then(|it| self.points.get_mut(&it)) {
            (point.is_valid, point.paths) = (false, BTreeSet::new());
        }
        if let Some(stored) = self.objects.get_mut(path) {
            stored.deleted.get_or_insert_with(Instant::now);
        }
        let list = self.named.iter().find(|it| it.1.contains(path));
        let point = self.valid_points().find(|it| it.1.paths.contains(path));
        let user = list
            .map(|it| format!("the list of {}", it.0))
            .or(point.map(|it| it.0.path()));
        if let Some(user) = user {
            let detail = format!("{path} is deleted, but {user} names it");
            self.invariants.note(violated("named", detail));
        }
    }

    pub(super) fn note_acknowledged(&mut self, log: Log, end: Offset) {
        self.acknowledged.push((Instant::now(), log, end));
    }

    /// A forced recovery may lose the records that were acknowledged so far.
    pub(super) fn forget_acknowledged(&mut self) {
        self.acknowledged.clear();
    }

    /// Notes that a download had a flipped bit.
    pub(super) fn note_garbled(&mut self, path: &str) {
        if let Some(point) = PointName::parse(path).and_then(|it| self.points.get_mut(&it)) {
            point.was_garbled = true;
        }
    }

    /// Replaces the paths that the list of a partition names.
    pub(super) fn name(&mut self, key: PartitionKey, paths: BTreeSet<String>) -> Check {
        self.check_stored(&paths, &format!("the list of {key}"))?;
        self.named.insert(key, paths);
        Ok(())
    }

    /// Forgets the lists of the partitions that may lose their objects.
    pub(super) fn release(&mut self, is_released: impl Fn(&PartitionKey) -> bool) {
        self.named.retain(|key, _| !is_released(key));
    }

    fn check_stored(&self, paths: &BTreeSet<String>, user: &str) -> Check {
        match paths.iter().find(|it| self.get(it).is_none()) {
            Some(path) => violated("named", format!("{user} names the missing object {path}")),
            None => Ok(()),
        }
    }

    /// Returns the oldest first.
    pub(super) fn valid_points(&self) -> impl Iterator<Item = (&PointName, &Point)> {
        self.points.iter().filter(|it| it.1.is_valid)
    }

    /// Returns a point, even if it is deleted.
    pub(super) fn point(&self, time_ms: i64, partitions_behind: u32) -> Option<&Point> {
        let is_wanted =
            |it: &PointName| (it.time.get(), it.partitions_behind) == (time_ms, partitions_behind);
        Some(self.points.iter().rfind(|it| is_wanted(it.0))?.1)
    }

    fn add_point(&mut self, name: PointName, bytes: &[u8], now: TimestampMs) -> Check {
        let invalid = || violated("point", format!("{} is invalid", name.path()));
        let body = &bytes[..bytes.len().saturating_sub(CHECKSUM_BYTES)];
        let Ok(mut decoded) = RestorePoint::decode(body) else {
            return invalid();
        };
        let mut stable_ends = BTreeMap::new();
        for topic in &decoded.topics {
            let lists = partition_lists(&name, topic).unwrap_or_default();
            let ends: Vec<_> = lists.iter().map(|it| it.end()).collect();
            stable_ends.insert(topic.name.clone(), ends);
        }
        if append_unstable(&name, &mut decoded).is_err() {
            return invalid();
        }
        let has_expired = now.get() - name.time.get() > RESTORE_WINDOW_MS
            && self.valid_points().any(|it| it.0.time > name.time);
        let mut point = Point {
            stored_at: now,
            is_valid: !has_expired,
            was_garbled: false,
            offsets: BTreeMap::new(),
            stable_ends,
            paths: BTreeSet::new(),
        };
        let mut positions_at = None;
        for topic in &decoded.topics {
            let Ok(lists) = partition_lists(&name, topic) else {
                return invalid();
            };
            for list in &lists {
                let paths = list.objects().iter().map(|it| list.path("", it));
                point.paths.extend(paths);
                if TopicName::new(&topic.name).is_ok_and(|it| it.is_state_topic()) {
                    let last = list.objects().last().map(|it| list.path("", it));
                    let stored = last.and_then(|it| self.objects.get(&it));
                    positions_at = positions_at.max(stored.map(|it| it.created));
                }
            }
            let offsets = lists.iter().map(|it| it.start()..it.end());
            point.offsets.insert(topic.name.clone(), offsets.collect());
        }
        if point.is_valid {
            self.check_stored(&point.paths, &name.path())?;
            self.check_progress(&name, &point)?;
            if let Some(at) = positions_at.filter(|_| name.partitions_behind == 0) {
                self.check_cut(&name, &point, at)?;
            }
        }
        self.points.insert(name, point);
        Ok(())
    }

    /// A position can depend on each record that was acknowledged before it.
    fn check_cut(&self, name: &PointName, point: &Point, positions_at: Instant) -> Check {
        for (_, log, needed) in self.acknowledged.iter().filter(|it| it.0 < positions_at) {
            let partitions = point.offsets.get(log.topic);
            let offsets = partitions.and_then(|it| it.get(log.partition.get() as usize));
            if offsets.is_none_or(|it| it.end < *needed) {
                let name = name.path();
                let detail =
                    format!("{name} has {offsets:?} of {log}, its positions need {needed}");
                return violated("cut", detail);
            }
        }
        Ok(())
    }

    /// Compares a point with those that its author could see when it began.
    fn check_progress(&self, name: &PointName, point: &Point) -> Check {
        // A wrong clock hides when the author began.
        if name.time > point.stored_at {
            return Ok(());
        }
        let began = name.time.get() - MAX_LISTING_DELAY_MS as i64;
        let earlier = self
            .valid_points()
            .filter(|it| !it.1.was_garbled)
            .filter(|it| it.0.cluster == name.cluster && it.1.stored_at.get() < began);
        let Some((earlier_name, earlier)) = earlier.last().filter(|it| it.0 < name) else {
            return Ok(());
        };
        for (topic, offsets) in &point.offsets {
            let before = earlier.offsets.get(topic).into_iter().flatten();
            if let Some((new, old)) = offsets.iter().zip(before).find(|it| it.0.end < it.1.end) {
                let (name, earlier_name) = (name.path(), earlier_name.path());
                let detail = format!("{name} has {new:?} of {topic}, {earlier_name} had {old:?}");
                return violated("point", detail);
            }
        }
        Ok(())
    }

    /// Returns an expired point, or an object that neither a point nor one of `used` needs.
    pub(super) fn find_garbage(&self, used: &BTreeSet<String>, now: TimestampMs) -> Option<&str> {
        let claims = self.list("claims", Duration::ZERO).objects.len();
        let own_claim = format!("claims/{}_", self.owner().unwrap_or_default());
        let is_needed = |path: &String| match PointName::parse(path) {
            None if path.starts_with(&own_claim) => claims <= MAX_CLAIMS,
            Some(name) => {
                (now.get() - name.time.get()).abs() < RESTORE_WINDOW_MS + 3 * POINT_INTERVAL_MS
            }
            None => {
                path == OWNER
                    || used.contains(path)
                    || self.valid_points().any(|it| it.1.paths.contains(path))
            }
        };
        let mut stored = self.objects.iter().filter(|it| it.1.deleted.is_none());
        Some(stored.find(|it| !is_needed(it.0))?.0)
    }
}
