//! Stores the handled dead letters of a partition, in as many pages as they need.
//!
//! A page that page 0 names never changes. A commit writes its new pages first, and takes effect
//! with page 0, so an interruption loses no entry.

use std::collections::{BTreeMap, HashMap, HashSet, hash_map::Entry};

use quipu_model::{Offset, RedrivenOffsets};

use super::DeadLetterQueue;
use crate::{ErrorReason, GroupOffset, Result};

/// The pages of a partition after page 0, by number.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages(BTreeMap<u32, String>);

/// What is stored for a partition.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) offsets: RedrivenOffsets,
    pub(super) pages: Pages,
}

impl Pages {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn unused_number(&self) -> u32 {
        (1..)
            .find(|it| !self.0.contains_key(it))
            .unwrap_or(u32::MAX)
    }

    /// Divides the entries of `text` into page 0 and further pages. Those that are still needed
    /// keep their numbers, and new ones get numbers that `self` does not use.
    pub(super) fn divide(&self, text: &str) -> (String, Self) {
        let mut rest: HashSet<&str> = text.split_terminator(',').collect();
        let (mut pages, mut used) = (Self::default(), self.clone());
        for (number, page) in &self.0 {
            // A page can have entries that others have replaced. They still describe handled
            // letters, so they do no harm.
            if page.split(',').filter(|it| rest.remove(it)).count() > 0 {
                pages.0.insert(*number, page.clone());
            }
        }
        let mut parts = vec![String::new()];
        for entry in text.split_terminator(',').filter(|it| rest.contains(it)) {
            match parts.last_mut() {
                Some(part) if part.len() + entry.len() < RedrivenOffsets::MAX_BYTES => {
                    part.extend([",", entry].into_iter().skip(part.is_empty().into()));
                }
                _ => parts.push(entry.to_owned()),
            }
        }
        let mut parts = parts.into_iter();
        loop {
            let part = parts.next().unwrap_or_default();
            let names = pages.0.keys().map(|it| format!("#{it}"));
            let first: Vec<_> = names
                .chain((!part.is_empty()).then(|| part.clone()))
                .collect();
            let first = first.join(",");
            let fits = first.len() <= RedrivenOffsets::MAX_BYTES;
            if parts.len() == 0 && fits || part.is_empty() {
                return (first, pages);
            }
            let number = used.unused_number();
            used.0.insert(number, String::new());
            pages.0.insert(number, part);
        }
    }
}

impl DeadLetterQueue {
    /// Returns what is stored for each partition.
    pub(super) async fn load(&self) -> Result<HashMap<u32, Stored>> {
        let (mut all, mut read) = (HashMap::new(), HashMap::new());
        for (partition, first) in self.read_page(0).await? {
            let mut stored = Stored {
                offsets: RedrivenOffsets::decode(first.offset.get(), &first.metadata),
                pages: Pages::default(),
            };
            for number in RedrivenOffsets::pages_in(&first.metadata) {
                let page = match read.entry(number) {
                    Entry::Occupied(page) => page.into_mut(),
                    Entry::Vacant(page) => page.insert(self.read_page(number).await?),
                };
                let text = page.remove(&partition).map(|it| it.metadata);
                let text = text.unwrap_or_default();
                stored.offsets.add_page(&text);
                stored.pages.0.insert(number, text);
            }
            all.insert(partition, stored);
        }
        Ok(all)
    }

    /// Stores the first offset that is not handled, and the entries after it.
    pub(super) async fn commit(
        &self,
        partition: u32,
        pages: &mut Pages,
        (next, text): (u64, String),
    ) -> Result<()> {
        let (first, new) = pages.divide(&text);
        for (number, text) in &new.0 {
            if !pages.0.contains_key(number) {
                self.write_page(partition, *number, (0, text.clone()))
                    .await?;
                // Page 0 can name it even if the next write fails.
                pages.0.insert(*number, text.clone());
            }
        }
        self.write_page(partition, 0, (next, first)).await?;
        let old = std::mem::replace(pages, new);
        for number in old.0.into_keys().filter(|it| !pages.0.contains_key(it)) {
            self.write_page(partition, number, (0, String::new()))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn write_page(
        &self,
        partition: u32,
        page: u32,
        (next, metadata): (u64, String),
    ) -> Result<()> {
        let offset = GroupOffset {
            metadata,
            ..GroupOffset::new(&self.topic, partition, Offset::new(next))
        };
        let (admin, group) = (
            self.client.admin(),
            RedrivenOffsets::group_of(&self.topic, page),
        );
        Box::pin(admin.alter_group_offsets(&group, &[offset])).await
    }

    async fn read_page(&self, page: u32) -> Result<HashMap<u32, GroupOffset>> {
        let (admin, group) = (
            self.client.admin(),
            RedrivenOffsets::group_of(&self.topic, page),
        );
        let offsets = match Box::pin(admin.list_group_offsets(&group)).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Vec::new(),
            offsets => offsets?,
        };
        let mine = offsets.into_iter().filter(|it| it.topic == self.topic);
        Ok(mine.map(|it| (it.partition, it)).collect())
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    #[test]
    fn pages_hold_all_entries_and_never_change() {
        for seed in 0..3 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut all, mut pages, mut most) = (RedrivenOffsets::default(), Pages::default(), 0);
            for round in 1..=12 {
                for _ in 0..3000 {
                    let offset = random.random_range(0..400_000);
                    all.insert(offset..offset + 1);
                }
                all.advance_to([0, 100_000, 200_000, 400_000][round / 4]);
                let (first, new) = pages.divide(&all.encode());
                let mut read = RedrivenOffsets::decode(all.next(), &first);
                assert!(first.len() <= RedrivenOffsets::MAX_BYTES, "seed {seed}");
                for number in RedrivenOffsets::pages_in(&first) {
                    let text = &new.0[&number];
                    assert!(text.len() <= RedrivenOffsets::MAX_BYTES, "seed {seed}");
                    assert!(
                        pages.0.get(&number).is_none_or(|it| it == text),
                        "seed {seed}"
                    );
                    read.add_page(text);
                }
                assert!(read == all, "seed {seed}");
                (most, pages) = (most.max(new.0.len()), new);
            }
            assert!(most > 2 && pages.0.is_empty(), "seed {seed}");
        }
    }
}
