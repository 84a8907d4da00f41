//! Collects the dead letters that a redrive or a discard has handled in one partition.

use std::{collections::HashMap, ops::Range};

use quipu_model::{LetterClass, RedrivenOffsets};

/// Room for the numbers of the entries to grow.
const SLACK_BYTES: usize = 1000;

/// A dead letter that was not handled before.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// It ends with the letter, and includes the markers, the aborted records and the handled
    /// letters before it. They would otherwise remain as gaps.
    pub(super) span: Range<u64>,
    pub(super) class: LetterClass,
}

/// One way to store the letters.
#[derive(Clone, Debug)]
struct Form {
    offsets: RedrivenOffsets,
    /// The number of entries when the size was last checked, and that size.
    checked: (usize, usize),
}

impl Form {
    fn bytes(&mut self) -> usize {
        if self.checked.0 != self.offsets.entries() {
            self.checked = (self.offsets.entries(), self.offsets.encode().len());
        }
        self.checked.1
    }
}

/// The handled letters in two forms. A form ends when it is too large to be stored.
#[derive(Clone, Debug)]
pub(super) struct Handled {
    /// Clients of all releases understand this form.
    ranges: Option<Form>,
    selections: Option<Form>,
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
            selections: Some(form),
            start,
            restarts: HashMap::new(),
        }
    }

    /// Notes a letter that matches the filter, but stays.
    pub(super) fn leave(&mut self, place: &Place) {
        self.restarts.insert(place.class, place.span.end);
    }

    /// Adds the next letter. Returns the size of the smaller form, or `None` if neither fits.
    pub(super) fn add(&mut self, Place { span, class }: &Place) -> Option<usize> {
        if let Some(Form { offsets, .. }) = &mut self.ranges {
            offsets.insert(span.clone());
        }
        if let Some(Form { offsets, .. }) = &mut self.selections {
            let first = self.restarts.get(class).copied().unwrap_or(self.start);
            match span.start <= offsets.next() {
                true => offsets.insert(span.clone()),
                false => offsets.select(*class, first..span.end),
            }
        }
        let is_too_large = |it: &mut Form| it.bytes() + SLACK_BYTES > RedrivenOffsets::MAX_BYTES;
        let forms = [&mut self.ranges, &mut self.selections];
        let sizes = forms.into_iter().filter_map(|form| {
            form.take_if(is_too_large);
            form.as_mut().map(Form::bytes)
        });
        sizes.min()
    }

    /// Returns the offset and the metadata to commit.
    pub(super) fn encode(&self) -> Option<(u64, String)> {
        let forms = [&self.ranges, &self.selections].into_iter().flatten();
        let encoded = forms.map(|it| (it.offsets.next(), it.offsets.encode()));
        encoded.min_by_key(|(_, text)| text.len().max(RedrivenOffsets::SMALL_BYTES - SLACK_BYTES))
    }
}

/// Returns whether a form of this size may outgrow what brokers up to 0.5.0 store.
pub(super) fn is_large(bytes: usize) -> bool {
    bytes + SLACK_BYTES / 10 > RedrivenOffsets::SMALL_BYTES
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
                        handled.add(&Place { span, class }).unwrap();
                        done[offset as usize] = true;
                    }
                }
                let (next, text) = handled.encode().unwrap();
                stored = RedrivenOffsets::decode(next, &text);
                let found = letters.iter().map(|it| stored.has(it));
                assert!(found.eq(done.iter().copied()), "seed {seed}");
            }
        }
    }
}
