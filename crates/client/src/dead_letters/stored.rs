//! Stores the handled dead letters of a partition, beside other programs that do the same.
//!
//! A commit writes its new pages first, and takes effect with page 0, so an interruption loses no
//! entry. It replaces page 0 only if that is unchanged. Otherwise, it adds what it finds there, and
//! tries again.

use std::collections::HashMap;

use quipu_model::{Offset, RedrivenOffsets};
use tokio::time::sleep;

use super::{
    DeadLetterQueue,
    pages::{self, Pages},
};
use crate::{
    Error, ErrorReason, GroupOffset, OffsetSpec, Result,
    backoff::backoff,
    groups::{Replacement, replace_offset},
    retry::{INITIAL_BACKOFF, MAX_BACKOFF},
};

/// Each failed attempt means that another program has made progress.
const MAX_ATTEMPTS: u32 = 100;

/// The first offset that is not handled, and the entries after it.
pub(super) type Encoded = (u64, String);

/// What is stored for a partition.
#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The letters that were handled when the pages were last read.
    pub(super) offsets: RedrivenOffsets,
    first: Encoded,
    pages: Pages,
    /// Whether another program has committed since the first read.
    pub(super) is_shared: bool,
}

impl Stored {
    pub(super) fn has_pages(&self) -> bool {
        !self.pages.0.is_empty()
    }

    fn with_those_of_others(&self, (next, text): &Encoded) -> Encoded {
        if !self.is_shared {
            return (*next, text.clone());
        }
        let mut all = self.offsets.clone();
        all.advance_to(*next);
        all.add_page(text);
        (all.next(), all.encode())
    }
}

impl DeadLetterQueue {
    /// Returns what is stored for one partition.
    pub(super) async fn load_partition(&self, partition: u32) -> Result<Stored> {
        let first = self.read_page_of(partition, 0).await?;
        let mut stored = self.load_from(partition, first).await?;
        let admin = self.client.admin();
        let earliest = admin.list_offset(&self.topic, partition, OffsetSpec::Earliest);
        stored.offsets.advance_to(earliest.await?.offset.get());
        Ok(stored)
    }

    async fn load_from(&self, partition: u32, mut first: Encoded) -> Result<Stored> {
        loop {
            let mut offsets = RedrivenOffsets::decode(first.0, &first.1);
            let mut pages = Pages::default();
            for number in RedrivenOffsets::pages_in(&first.1) {
                let (_, text) = self.read_page_of(partition, number).await?;
                offsets.add_page(&text);
                pages.0.insert(number, text);
            }
            // A commit may have removed a page since page 0 was read.
            if pages.0.values().any(String::is_empty) {
                let newest = self.read_page_of(partition, 0).await?;
                if std::mem::replace(&mut first, newest) != first {
                    continue;
                }
            }
            return Ok(Stored {
                offsets,
                first,
                pages,
                is_shared: false,
            });
        }
    }

    /// Adds letters to the stored ones.
    pub(super) async fn commit(
        &self,
        partition: u32,
        stored: &mut Stored,
        handled: &Encoded,
    ) -> Result<()> {
        for attempt in 1..=MAX_ATTEMPTS {
            let (next, text) = stored.with_those_of_others(handled);
            let (text, mut pages) = stored.pages.divide(&text);
            let first = (next, text);
            for (number, text) in &pages.0 {
                if !stored.pages.0.contains_key(number) {
                    self.write_page(partition, *number, text.clone()).await?;
                }
            }
            let is_stored = match self.replace_first(partition, &stored.first, &first).await? {
                Replacement::Stored => true,
                Replacement::Outdated => false,
                Replacement::OutdatedAfterRetry => self.read_page_of(partition, 0).await? == first,
            };
            if is_stored {
                std::mem::swap(&mut stored.pages, &mut pages);
                stored.first = first;
            } else {
                sleep(backoff(attempt, INITIAL_BACKOFF, MAX_BACKOFF)).await;
                let newest = self.read_page_of(partition, 0).await?;
                *stored = self.load_from(partition, newest).await?;
                stored.is_shared = true;
            }
            for number in pages.0.into_keys() {
                if !stored.pages.0.contains_key(&number) {
                    self.remove_page(partition, number).await?;
                }
            }
            if is_stored {
                return Ok(());
            }
        }
        Err(Error::unsent(format_args!(
            "too many programs handle the dead letters of {}/{partition} at once: run fewer",
            self.topic
        )))
    }

    /// Returns an error if the broker would refuse a further page.
    pub(super) async fn try_page(&self, partition: u32) -> Result<()> {
        let number = pages::new_number();
        // Readers skip commas.
        let largest = ",".repeat(RedrivenOffsets::MAX_BYTES);
        self.write_page(partition, number, largest).await?;
        self.remove_page(partition, number).await
    }

    async fn replace_first(
        &self,
        partition: u32,
        old: &Encoded,
        new: &Encoded,
    ) -> Result<Replacement> {
        let group = RedrivenOffsets::group_of(&self.topic, 0);
        let [old, new] = [old, new].map(|it| self.group_offset(partition, it.clone()));
        replace_offset(&self.client.cluster(), &group, old, new).await
    }

    async fn write_page(&self, partition: u32, page: u32, text: String) -> Result<()> {
        let group = RedrivenOffsets::group_of(&self.topic, page);
        let offsets = [self.group_offset(partition, (0, text))];
        Box::pin(self.client.admin().alter_group_offsets(&group, &offsets)).await
    }

    pub(super) async fn remove_page(&self, partition: u32, page: u32) -> Result<()> {
        let group = RedrivenOffsets::group_of(&self.topic, page);
        let (admin, name) = (self.client.admin(), [(&*self.topic, partition)]);
        match Box::pin(admin.delete_group_offsets(&group, &name)).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Ok(()),
            Err(error) if error.is_forbidden() => {
                self.write_page(partition, page, String::new()).await
            }
            removed => removed,
        }
    }

    pub(super) fn group_offset(&self, partition: u32, (next, metadata): Encoded) -> GroupOffset {
        GroupOffset {
            metadata,
            ..GroupOffset::new(&self.topic, partition, Offset::new(next))
        }
    }

    pub(super) async fn read_page_of(&self, partition: u32, page: u32) -> Result<Encoded> {
        let mut partitions = self.read_page(page).await?;
        Ok(partitions.remove(&partition).unwrap_or_default())
    }

    async fn read_page(&self, page: u32) -> Result<HashMap<u32, Encoded>> {
        let group = RedrivenOffsets::group_of(&self.topic, page);
        let offsets = match Box::pin(self.client.admin().list_group_offsets(&group)).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Vec::new(),
            offsets => offsets?,
        };
        let mine = offsets.into_iter().filter(|it| it.topic == self.topic);
        let pages = mine.map(|it| (it.partition, (it.offset.get(), it.metadata)));
        Ok(pages.collect())
    }
}
