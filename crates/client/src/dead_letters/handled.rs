//! Collects the dead letters that a redrive or a discard has handled in one partition.

use std::{collections::HashMap, ops::Range};

use quipu_model::{LetterClass, RedrivenOffsets};

/// Room for the numbers of the entries to grow.
const SLACK_BYTES: usize = 1000;
/// A selection with three numbers of 16 digits.
const MAX_ENTRY_BYTES: usize = 52;
/// With this many more entries, the ranges of a long list are not the shorter form.
const MAX_FURTHER_RANGES: usize = 1000;

/// A dead letter that was not handled before.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// It ends with the letter, and includes the markers, the aborted records and the handled
    /// letters before it. They would otherwise remain as gaps.
    pub(super) span: Range<u64>,
    pub(super) class: LetterClass,
}

/// The room that the handled letters need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    /// They fit into the metadata of any committed offset.
    Small,
    /// They fill at most one page.
    Large,
    Pages,
}

impl Size {
    fn of(bytes: usize) -> Self {
        match bytes {
            _ if bytes + SLACK_BYTES > RedrivenOffsets::MAX_BYTES => Self::Pages,
            _ if bytes + SLACK_BYTES / 10 > RedrivenOffsets::SMALL_BYTES => Self::Large,
            _ => Self::Small,
        }
    }
}

/// One way to store the letters.
#[derive(Clone, Debug)]
struct Form {
    offsets: RedrivenOffsets,
    /// The number of entries when they were last encoded, and their bytes.
    checked: (usize, usize),
}

impl Form {
    fn size(&mut self) -> Size {
        let ((checked, bytes), entries) = (self.checked, self.offsets.entries());
        if Size::of(bytes + entries.saturating_sub(checked) * MAX_ENTRY_BYTES) > Size::of(bytes) {
            self.checked = (entries, self.offsets.encode().len());
        }
        Size::of(self.checked.1)
    }

    fn encode(&self) -> (u64, String) {
        (self.offsets.next(), self.offsets.encode())
    }
}

/// The handled letters in two forms.
#[derive(Clone, Debug)]
pub(super) struct Handled {
    /// People can read this form. It ends when it is far larger than the other.
    ranges: Option<Form>,
    selections: Form,
    /// The first offset that was read.
    start: u64,
    /// For each class, the offset after its last letter that was left out.
    restarts: HashMap<LetterClass, u64>,
}

impl Handled {
    pub(super) fn new(offsets: RedrivenOffsets, start: u64) -> Self {
        let form = Form {
            offsets,
            checked: (0, 0),
        };
        Self {
            ranges: Some(form.clone()),
            selections: form,
            start,
            restarts: HashMap::new(),
        }
    }

    /// Notes a letter that matches the filter, but stays.
    pub(super) fn leave(&mut self, place: &Place) {
        self.restarts.insert(place.class, place.span.end);
    }

    /// Adds the next letter. Returns the size of the smaller form.
    pub(super) fn add(&mut self, Place { span, class }: &Place) -> Size {
        let offsets = &mut self.selections.offsets;
        let first = self.restarts.get(class).copied().unwrap_or(self.start);
        match span.start <= offsets.next() {
            true => offsets.insert(span.clone()),
            false => offsets.select(*class, first..span.end),
        }
        let (selections, size) = (offsets.entries(), self.selections.size());
        let Some(ranges) = &mut self.ranges else {
            return size;
        };
        ranges.offsets.insert(span.clone());
        let (other, entries) = (ranges.size(), ranges.offsets.entries());
        if other == Size::Pages && entries > selections + MAX_FURTHER_RANGES {
            self.ranges = None;
        }
        size.min(other)
    }

    /// Returns the first offset that is not handled, and the entries after it.
    pub(super) fn encode(&self) -> (u64, String) {
        let selections = self.selections.encode();
        let bearable = selections
            .1
            .len()
            .max(RedrivenOffsets::SMALL_BYTES - SLACK_BYTES);
        let ranges = self.ranges.as_ref().map(Form::encode);
        ranges
            .filter(|it| it.1.len() <= bearable)
            .unwrap_or(selections)
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{Offset, TimestampMs, batch::Record};
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    #[test]
    fn any_mix_of_keys_and_failures_is_stored_exactly() {
        for seed in 0..4 {
            let mut random = SmallRng::seed_from_u64(seed);
            let letters = (0..6000).map(|offset| Record {
                offset: Offset::new(offset),
                timestamp: TimestampMs::NONE,
                key: Some(vec![random.random_range(0..4)].into()),
                value: None,
                headers: Vec::new(),
            });
            let letters: Vec<_> = letters.collect();
            let (mut stored, mut done) = (RedrivenOffsets::default(), vec![false; letters.len()]);
            for _ in 0..12 {
                let key = Some(vec![random.random_range(0..4)].into());
                let start = stored.next().max(random.random_range(0..2) * 1000);
                let (mut handled, mut span_start) = (Handled::new(stored.clone(), start), start);
                for (letter, offset) in letters.iter().zip(0..).skip(start as usize) {
                    if stored.has(letter) {
                        continue;
                    }
                    let span = std::mem::replace(&mut span_start, offset + 1)..offset + 1;
                    let class = LetterClass::of(letter, true);
                    if letter.key == key && random.random_ratio(1, 500) {
                        handled.leave(&Place { span, class });
                    } else if letter.key == key {
                        handled.add(&Place { span, class });
                        done[offset as usize] = true;
                    }
                }
                let (next, text) = handled.encode();
                stored = RedrivenOffsets::decode(next, &text);
                let found = letters.iter().map(|it| stored.has(it));
                assert!(found.eq(done.iter().copied()), "seed {seed}");
            }
        }
    }
}
