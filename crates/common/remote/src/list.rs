//! The list of a partition's objects. All replicas derive the same list from their Raft log.

mod change;

use bytes::Bytes;
use quipu_model::{LeaderEpoch, Offset, RaftIndex, TimestampMs, TopicId};

pub use self::change::Change;
use crate::{
    InvalidFormat, Object,
    codec::{decode, encode, fields},
};

/// The first offset of a leader epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    pub epoch: LeaderEpoch,
    pub offset: Offset,
}

/// An object that the partition no longer reads. A restore point can still need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Retired {
    object: Object,
    /// [`TimestampMs::NONE`] until the next [`Change::Forget`].
    at: TimestampMs,
}

/// The directory of the objects that start before `until`, and after those of earlier origins.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Origin {
    until: Offset,
    directory: String,
}

/// The part of a partition that is in the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteLog {
    /// The last entry that the list includes. 0 if the partition has never used a bucket.
    index: RaftIndex,
    start: Offset,
    end: Offset,
    is_restored: bool,
    /// The offset below which the records come from a restore point, and were never on a disk.
    adopted_end: Offset,
    /// They cover `start..end` without gaps.
    objects: Vec<Object>,
    retired: Vec<Retired>,
    epochs: Vec<EpochStart>,
    origins: Vec<Origin>,
}

fields!(EpochStart: epoch, offset);
fields!(Retired: object, at);
fields!(Origin: until, directory);
fields!(RemoteLog: index, start, end, is_restored, adopted_end, objects, retired, epochs, origins);

impl RemoteLog {
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidFormat> {
        let list: Self = decode(bytes)?;
        match list.is_chain() {
            true => Ok(list),
            false => Err(InvalidFormat("its objects do not cover its offsets")),
        }
    }

    fn is_chain(&self) -> bool {
        let ends = self.objects.first().zip(self.objects.last());
        self.objects
            .windows(2)
            .all(|two| two[0].next == two[1].base)
            && ends.map_or(self.start == self.end, |(first, last)| {
                (first.base..first.next).contains(&self.start) && last.next == self.end
            })
    }

    /// Returns a list without objects that begins at an offset.
    pub fn starting_at(start: Offset) -> Self {
        Self {
            start,
            end: start,
            ..Self::default()
        }
    }

    /// Returns the list of consecutive objects that begin at `start`.
    pub fn of_objects(start: Offset, objects: Vec<Object>) -> Self {
        let list = Self {
            end: objects.last().map_or(start, |it| it.next),
            objects,
            ..Self::starting_at(start)
        };
        assert!(list.is_chain(), "the objects from {start} on have a gap");
        list
    }

    pub fn with_epochs(self, epochs: Vec<EpochStart>) -> Self {
        Self { epochs, ..self }
    }

    /// Returns the starts of the epochs, the oldest first. The list of a restore point has none.
    pub fn epochs(&self) -> &[EpochStart] {
        &self.epochs
    }

    /// Joins two lists of a restore point.
    pub fn followed_by(mut self, rest: Self) -> Result<Self, InvalidFormat> {
        let continues = rest.start == self.end;
        (self.end, self.adopted_end) = (rest.end, rest.adopted_end);
        self.objects.extend(rest.objects);
        self.origins.extend(rest.origins);
        match continues && self.is_chain() {
            true => Ok(self),
            false => Err(InvalidFormat("its unstable objects do not continue a list")),
        }
    }

    pub fn index(&self) -> RaftIndex {
        self.index
    }

    /// Returns whether an entry has changed the list.
    pub fn is_used(&self) -> bool {
        self.index > RaftIndex::default()
    }

    /// Returns the log start offset of the partition.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// Returns the first offset that is not uploaded.
    pub fn end(&self) -> Offset {
        self.end
    }

    pub fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Returns the offset below which no replica has ever had the records on its disk.
    pub fn adopted_end(&self) -> Offset {
        self.adopted_end
    }

    pub fn objects(&self) -> &[Object] {
        &self.objects
    }

    /// Returns the object that contains an offset, and all later ones.
    pub fn objects_from(&self, offset: Offset) -> &[Object] {
        &self.objects[self.objects.partition_point(|it| it.next <= offset)..]
    }

    pub fn data_bytes(&self) -> u64 {
        self.objects.iter().map(|it| u64::from(it.data_bytes)).sum()
    }

    /// Returns all objects that must stay in the bucket.
    pub fn named(&self) -> impl Iterator<Item = &Object> {
        self.objects
            .iter()
            .chain(self.retired.iter().map(|it| &it.object))
    }

    /// Returns the directories of other clusters or topics that contain objects of this list.
    pub fn origins(&self) -> impl Iterator<Item = &str> {
        self.origins.iter().map(|it| &*it.directory)
    }

    /// Returns the path of an object. `own` is the directory of the partition.
    pub fn path(&self, own: &str, object: &Object) -> String {
        let origin = self.origins.iter().find(|it| object.base < it.until);
        format!(
            "{}/{}",
            origin.map_or(own, |it| &it.directory),
            object.name()
        )
    }

    /// Returns the id that the topic had when it stored a record, if a restore has adopted it.
    pub fn original_topic(&self, offset: Offset) -> Option<TopicId> {
        let origin = self.origins.iter().find(|it| offset < it.until)?;
        TopicId::parse(origin.directory.split('/').nth(1)?)
    }

    /// Returns the newest known epoch up to `epoch` and its end, if a later epoch is uploaded.
    pub fn end_of_epoch(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        let (before, after) = self
            .epochs
            .split_at(self.epochs.partition_point(|it| it.epoch <= epoch));
        let end = after.first()?.offset.max(self.start);
        Some((before.last().map_or(epoch, |it| it.epoch), end))
    }

    /// Returns whether an object was retired since the last [`Change::Forget`].
    pub fn has_newly_retired(&self) -> bool {
        self.retired.iter().any(|it| it.at == TimestampMs::NONE)
    }

    pub fn has_retired_before(&self, time: TimestampMs) -> bool {
        self.retired
            .iter()
            .any(|it| it.at != TimestampMs::NONE && it.at < time)
    }

    /// Returns the list for a restore point. It names the directory of each object.
    pub fn for_restore(&self, own: &str) -> Self {
        let mut origins = self.origins.clone();
        origins.push(Origin {
            until: self.end,
            directory: own.to_owned(),
        });
        let mut list = Self {
            end: self.end,
            adopted_end: self.end,
            objects: self.objects.clone(),
            origins,
            ..Self::starting_at(self.start)
        };
        list.drop_unused_origins();
        list
    }

    /// Returns this list with copies of its objects, which are in the partition's own directory.
    pub fn with_copies(&self, objects: Vec<Object>) -> Self {
        Self {
            objects,
            origins: Vec::new(),
            ..self.clone()
        }
    }

    /// Returns this list with objects whose retention counts from `time` at the earliest.
    pub fn aged_from(mut self, time: TimestampMs) -> Self {
        for object in &mut self.objects {
            object.aged_from = object.aged_from.max(time);
        }
        self
    }

    /// Applies the committed entry at `index`, unless the list includes it.
    pub fn apply(&mut self, index: RaftIndex, change: Change) {
        if index <= self.index || change == Change::BARRIER {
            return;
        }
        match change {
            Change::Uploaded {
                log_start,
                objects,
                epochs,
            } => {
                self.advance_start(log_start);
                self.add(objects, epochs);
            }
            Change::Retired { log_start, objects } => {
                self.advance_start(log_start);
                let at = TimestampMs::NONE;
                self.retired
                    .extend(objects.into_iter().map(|object| Retired { object, at }));
            }
            Change::Forget { .. } if !self.is_used() => return,
            Change::Forget { now, before } => self.forget(now, before),
            Change::Restored(_) if self.is_restored => {}
            Change::Restored(list) => {
                *self = Self {
                    is_restored: true,
                    ..list
                }
            }
        }
        self.index = index;
        assert!(
            self.is_chain(),
            "entry {index} leaves a gap between the objects of a partition"
        );
    }

    /// Applies the committed deletion of the records before an offset.
    pub fn apply_trim(&mut self, index: RaftIndex, before: Offset) {
        if self.is_used() && index > self.index {
            self.advance_start(before);
            self.index = index;
        }
    }

    fn add(&mut self, objects: Vec<Object>, epochs: Vec<EpochStart>) {
        let Some((first, last)) = objects.first().zip(objects.last()) else {
            return;
        };
        let kept = self.objects.partition_point(|it| it.next <= first.base);
        let boundary = self.objects.get(kept).map_or(self.end, |it| it.base);
        let continues = first.base <= self.start || first.base == boundary;
        if !continues || first.base < self.adopted_end || last.next < self.end {
            return;
        }
        self.end = last.next;
        self.retire(kept..self.objects.len());
        self.objects.reserve_exact(objects.len());
        self.objects.extend(objects);
        let known = self.epochs.last().map(|it| it.epoch);
        self.epochs
            .extend(epochs.into_iter().filter(|it| Some(it.epoch) > known));
        self.epochs.dedup_by_key(|it| it.epoch);
        self.advance_start(self.start);
    }

    fn advance_start(&mut self, start: Offset) {
        self.start = self.start.max(start);
        self.end = self.end.max(self.start);
        self.retire(0..self.objects.partition_point(|it| it.next <= self.start));
        let begun = self.epochs.partition_point(|it| it.offset <= self.start);
        self.epochs.drain(..begun.saturating_sub(1));
    }

    fn retire(&mut self, range: std::ops::Range<usize>) {
        let at = TimestampMs::NONE;
        self.retired.extend(
            self.objects
                .drain(range)
                .map(|object| Retired { object, at }),
        );
    }

    fn forget(&mut self, now: TimestampMs, before: TimestampMs) {
        for retired in self
            .retired
            .iter_mut()
            .filter(|it| it.at == TimestampMs::NONE)
        {
            retired.at = now;
        }
        self.retired.retain(|it| it.at >= before);
        self.retired.shrink_to_fit();
        self.drop_unused_origins();
    }

    fn drop_unused_origins(&mut self) {
        let mut from = self.named().map(|it| it.base).min().unwrap_or(self.end);
        self.origins.retain(|origin| {
            let is_used = from < origin.until;
            from = from.max(origin.until);
            is_used
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(base: u64, next: u64) -> Object {
        Object {
            base: Offset::new(base),
            next: Offset::new(next),
            epoch: LeaderEpoch::new(1),
            random: 7,
            data_bytes: 100,
            footer_bytes: 10,
            max_timestamp: TimestampMs::NONE,
            aged_from: TimestampMs::NONE,
        }
    }

    fn apply(list: &mut RemoteLog, change: Change) {
        list.apply(list.index().next(), change);
    }

    fn upload(list: &mut RemoteLog, base: u64, next: u64) {
        let (log_start, objects) = (Offset::ZERO, vec![object(base, next)]);
        apply(
            list,
            Change::Uploaded {
                log_start,
                objects,
                epochs: Vec::new(),
            },
        );
    }

    fn forget(list: &mut RemoteLog, now: i64, before: i64) {
        let (now, before) = (TimestampMs::new(now), TimestampMs::new(before));
        apply(list, Change::Forget { now, before });
    }

    #[test]
    fn an_upload_must_continue_the_list_or_replace_its_end() {
        let mut list = RemoteLog::default();
        for (base, next) in [(0, 10), (10, 20), (20, 30), (31, 40), (15, 40), (10, 25)] {
            upload(&mut list, base, next);
        }
        assert_eq!(
            list.objects(),
            [object(0, 10), object(10, 20), object(20, 30)]
        );
        upload(&mut list, 10, 35);
        assert_eq!(list.objects(), [object(0, 10), object(10, 35)]);
        assert_eq!(list.named().count(), 4);
        assert_eq!(RemoteLog::decode(&list.encode()), Ok(list));
    }

    #[test]
    fn an_upload_that_a_trim_has_overtaken_revives_no_record() {
        let mut list = RemoteLog::default();
        upload(&mut list, 0, 10);
        list.apply_trim(RaftIndex::new(2), Offset::new(25));
        upload(&mut list, 10, 25);
        assert!(list.objects().is_empty());
        upload(&mut list, 20, 30);
        assert_eq!(
            (list.start().get(), list.objects()),
            (25, &[object(20, 30)][..])
        );
    }

    #[test]
    fn a_retired_object_stays_until_the_time_of_its_retirement_has_passed() {
        let mut list = RemoteLog::default();
        upload(&mut list, 0, 10);
        list.apply_trim(RaftIndex::new(2), Offset::new(10));
        forget(&mut list, 1000, 900);
        forget(&mut list, 2000, 1000);
        assert_eq!(list.named().count(), 1);
        forget(&mut list, 2000, 1001);
        assert_eq!(list.named().count(), 0);
    }

    #[test]
    fn unstable_objects_continue_a_point_but_not_the_list() {
        let mut list = RemoteLog::default();
        upload(&mut list, 0, 10);
        let (log_start, objects) = (Offset::ZERO, vec![object(10, 15)]);
        let rest = RemoteLog::of_objects(list.end(), objects.clone()).for_restore("a");
        let retired = Change::Retired { log_start, objects };
        assert_eq!(Change::decode(&retired.encode()).as_ref(), Ok(&retired));
        apply(&mut list, retired);
        assert_eq!((list.end().get(), list.named().count()), (10, 2));
        let whole = list.for_restore("a").followed_by(rest.clone()).unwrap();
        assert_eq!(whole.objects(), [object(0, 10), object(10, 15)]);
        assert!(whole.path("b", &object(10, 15)).starts_with("a/"));
        assert!(whole.followed_by(rest).is_err());
    }

    #[test]
    fn objects_keep_their_directories_through_two_restores() {
        let mut list = RemoteLog::default();
        for (own, base) in [("a", 0), ("b", 10)] {
            upload(&mut list, base, base + 10);
            let restored = Change::Restored(list.for_restore(own));
            list = RemoteLog::default();
            apply(&mut list, restored);
        }
        upload(&mut list, 20, 30);
        let directories = list.objects().iter().map(|it| list.path("c", it).remove(0));
        assert_eq!(directories.collect::<String>(), "abc");
    }

    #[test]
    fn records_keep_their_topic_through_two_restores() {
        let ids = [1, 2].map(|it| TopicId::from_bytes([it; 16]));
        let mut list = RemoteLog::default();
        for (id, base) in ids.into_iter().zip([0, 10]) {
            upload(&mut list, base, base + 10);
            let restored = Change::Restored(list.for_restore(&format!("cluster/{id}/0")));
            list = RemoteLog::default();
            apply(&mut list, restored);
        }
        let topics = [9, 10, 20].map(|it| list.original_topic(Offset::new(it)));
        assert_eq!(topics, [Some(ids[0]), Some(ids[1]), None]);
    }

    #[test]
    fn no_prefix_of_a_list_is_a_list() {
        let mut list = RemoteLog::default();
        upload(&mut list, 0, 10);
        let bytes = list.encode();
        assert!((0..bytes.len()).all(|len| RemoteLog::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn an_object_takes_48_bytes_in_the_list_and_48_in_a_checkpoint() {
        assert_eq!(size_of::<Object>(), 48);
        assert_eq!(encode(&object(0, 1)).len() - 1, 48);
    }
}
