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

use super::{Log, POINT_INTERVAL_MS, PointTimes, RESTORE_WINDOW_MS, store::MAX_LISTING_DELAY_MS};
use crate::invariants::{Check, Invariants, violated};

pub(super) const OWNER: &str = "owner";
pub(super) const INQUIRY: &str = "inquiry";
pub(super) const CLAIMS: &str = "claims";
/// A check of the bucket that fails can leave this object.
const PROBE: &str = "probe";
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
    /// Whether a forced recovery may shorten the partitions.
    expects_losses: bool,
    /// Set while another cluster has the bucket by mistake.
    pub(super) rightful_owner: Option<String>,
}

#[derive(Clone, Debug)]
struct Stored {
    bytes: Bytes,
    created: Instant,
    deleted: Option<Instant>,
    /// Whether the operator has removed it, and can put it back.
    is_lost: bool,
    was_read: bool,
}

#[derive(Debug)]
pub(super) struct Point {
    stored_at: TimestampMs,
    /// False if the point is deleted, or had expired when it arrived.
    pub(super) is_valid: bool,
    /// Whether the cluster was restored from another point since.
    pub(super) is_abandoned: bool,
    /// `None` if the clock of the author was wrong.
    pub(super) times: Option<PointTimes>,
    /// Whether a node may take the point for corrupt, and build on an older one.
    was_garbled: bool,
    /// The offsets of each partition, by the name of its topic.
    offsets: BTreeMap<String, Vec<Range<Offset>>>,
    /// The ends without the objects that show open transactions as aborted.
    stable_ends: BTreeMap<String, Vec<Offset>>,
    paths: BTreeSet<String>,
}

impl Point {
    pub(super) fn offsets_of(&self, log: Log) -> Option<Range<Offset>> {
        let partitions = self.offsets.get(log.topic)?;
        partitions.get(log.partition.get() as usize).cloned()
    }

    pub(super) fn stable_end_of(&self, log: Log) -> Option<Offset> {
        let ends = self.stable_ends.get(log.topic)?;
        ends.get(log.partition.get() as usize).copied()
    }
}

impl Contents {
    pub(super) fn new(invariants: Invariants) -> Self {
        Self {
            invariants,
            objects: BTreeMap::new(),
            named: BTreeMap::new(),
            points: BTreeMap::new(),
            acknowledged: Vec::new(),
            expects_losses: false,
            rightful_owner: None,
        }
    }

    /// Returns a bucket with only the owner and the claims.
    pub(super) fn fence(&self) -> Self {
        let mut objects = self.objects.clone();
        objects.retain(|path, _| path == OWNER || path.starts_with(CLAIMS));
        Self {
            objects,
            ..Self::new(self.invariants.clone())
        }
    }

    pub(super) fn newest_claim(&self) -> u64 {
        let own = format!("{}_", self.owner().unwrap_or_default());
        let names = self.list(CLAIMS, Duration::ZERO, false).objects;
        let numbers = names
            .iter()
            .filter_map(|it| it.strip_prefix(&own)?.parse().ok());
        numbers.max().unwrap_or_default()
    }

    pub(super) fn note_foreign_change(&self, path: &str) {
        let detail = format!("a copy of the nodes changes {path}");
        self.invariants.note(violated("writer", detail));
    }

    pub(super) fn is_unread(&self, path: &str) -> bool {
        let stored = self.objects.get(path);
        stored.is_some_and(|it| it.deleted.is_none() && !it.is_lost && !it.was_read)
    }

    pub(super) fn note_read(&mut self, path: &str) {
        if let Some(stored) = self.objects.get_mut(path) {
            stored.was_read = true;
        }
    }

    pub(super) fn is_lost(&self, path: &str) -> bool {
        self.objects.get(path).is_some_and(|it| it.is_lost)
    }

    pub(super) fn set_lost(&mut self, path: &str, is_lost: bool) {
        if let Some(stored) = self.objects.get_mut(path) {
            stored.is_lost = is_lost;
        }
    }

    /// Returns an object that no node has deleted, even if it is lost.
    pub(super) fn get(&self, path: &str) -> Option<Bytes> {
        let stored = self.objects.get(path).filter(|it| it.deleted.is_none());
        stored.map(|it| it.bytes.clone())
    }

    /// Returns the id of the cluster that the clients use.
    pub(super) fn owner(&self) -> Option<String> {
        self.rightful_owner.clone().or_else(|| self.stored_owner())
    }

    /// Returns the id of the cluster that may write.
    pub(super) fn stored_owner(&self) -> Option<String> {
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
    pub(super) fn list(&self, directory: &str, delay: Duration, shows_lost: bool) -> Listing {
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
            let is_gone = stored.deleted.is_some_and(is_seen) || (stored.is_lost && !shows_lost);
            if is_gone || !is_seen(stored.created) {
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
        self.put_unchecked(path, bytes);
    }

    pub(super) fn put_unchecked(&mut self, path: &str, bytes: Bytes) {
        let stored = Stored {
            bytes,
            created: Instant::now(),
            deleted: None,
            is_lost: false,
            was_read: false,
        };
        self.objects.insert(path.to_owned(), stored);
    }

    pub(super) fn delete(&mut self, path: &str, now: TimestampMs) {
        if let Some(name) = PointName::parse(path).filter(|_| self.get(path).is_some()) {
            self.invariants.note(self.check_window(&name, now));
        }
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

    /// Forgets the lists and the acknowledged records, which a disaster may lose.
    pub(super) fn expect_losses(&mut self) {
        self.named.clear();
        self.acknowledged.clear();
        self.expects_losses = true;
    }

    /// Notes that a new cluster continues the history of this point.
    pub(super) fn continue_from(&mut self, restored: &PointName) {
        self.expects_losses = false;
        for (name, point) in &mut self.points {
            point.is_abandoned = name != restored;
        }
    }

    /// Gives some topics of a point their lists from the oldest complete point of its cluster.
    pub(super) fn mix_points(&mut self, name: &PointName, is_older: fn(&str) -> bool) {
        let read = |name: &PointName| decode(&self.get(&name.path())?);
        let is_complete = |it: &&PointName| it.cluster == name.cluster && it.partitions_behind == 0;
        let oldest = self.valid_points().map(|it| it.0).find(is_complete);
        let Some((mut point, older)) = read(name).zip(oldest.and_then(read)) else {
            return;
        };
        for older in older.topics.into_iter().filter(|it| is_older(&it.name)) {
            if let Some(topic) = point.topics.iter_mut().find(|it| it.name == older.name) {
                *topic = older;
            }
        }
        let mut bytes = point.encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        if let Some(stored) = self.objects.get_mut(&name.path()) {
            stored.bytes = bytes.into();
        }
    }

    /// The window of a point starts with the next one that the owner of the bucket has taken.
    fn check_window(&self, name: &PointName, now: TimestampMs) -> Check {
        let owner = self.owner().unwrap_or_default();
        let mut later = self.points.keys().filter(|it| it.time > name.time);
        let next = later.find(|it| it.cluster.to_string() == owner);
        match next.is_some_and(|it| now.get() - it.time.get() >= RESTORE_WINDOW_MS) {
            true => Ok(()),
            false => violated(
                "window",
                format!(
                    "{} is deleted at {now}, and the next point is {next:?}",
                    name.path()
                ),
            ),
        }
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
        let Some(mut decoded) = decode(bytes) else {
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
            is_abandoned: false,
            times: times(&name, now),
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
            let offsets = point.offsets_of(*log);
            if offsets.as_ref().is_none_or(|it| it.end < *needed) {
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
        if name.time > point.stored_at || self.expects_losses {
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
            // A point in between can have missed the earlier one, and passes its lists on.
            let is_inherited = |number: usize| {
                let mut between = self
                    .valid_points()
                    .filter(|it| earlier_name < it.0 && it.0 < name);
                between.any(|it| {
                    it.1.offsets.get(topic).and_then(|it| it.get(number)) == offsets.get(number)
                })
            };
            let mut pairs = offsets.iter().zip(before).enumerate();
            let shorter = pairs.find(|(number, it)| it.0.end < it.1.end && !is_inherited(*number));
            if let Some((_, (new, old))) = shorter {
                let (name, earlier_name) = (name.path(), earlier_name.path());
                let detail = format!("{name} has {new:?} of {topic}, {earlier_name} had {old:?}");
                return violated("point", detail);
            }
        }
        Ok(())
    }

    /// Returns an expired point, or an object that neither a point nor one of `used` needs.
    pub(super) fn find_garbage(&self, used: &BTreeSet<String>, now: TimestampMs) -> Option<&str> {
        let claims = self.list(CLAIMS, Duration::ZERO, false).objects.len();
        let owner = self.owner().unwrap_or_default();
        let own_claim = format!("claims/{owner}_");
        let is_needed = |path: &String| match PointName::parse(path) {
            None if path.starts_with(&own_claim) => claims <= MAX_CLAIMS,
            Some(name) => {
                (now.get() - name.time.get()).abs() < RESTORE_WINDOW_MS + 3 * POINT_INTERVAL_MS
            }
            None => {
                path == OWNER
                    || path.starts_with(PROBE)
                    || used.contains(path)
                    || self.valid_points().any(|it| it.1.paths.contains(path))
            }
        };
        let mut stored = self.objects.iter().filter(|it| it.1.deleted.is_none());
        Some(stored.find(|it| !is_needed(it.0))?.0)
    }
}

fn decode(point: &[u8]) -> Option<RestorePoint> {
    RestorePoint::decode(&point[..point.len().checked_sub(CHECKSUM_BYTES)?]).ok()
}

fn times(name: &PointName, now: TimestampMs) -> Option<PointTimes> {
    let stored = Instant::now();
    let instant = |time: TimestampMs| {
        let age = u64::try_from(now.get() - time.get()).ok()?;
        stored.checked_sub(Duration::from_millis(age))
    };
    Some(PointTimes {
        positions: instant(name.needs_since)?,
        began: instant(name.time)?,
        stored,
    })
}
