//! Divides the handled dead letters of a partition into pages.
//!
//! A page after page 0 never changes. Its number is random, so that two programs do not write the
//! same one.

use std::collections::{BTreeMap, HashSet};

use quipu_model::RedrivenOffsets;

/// The page whose group stores the turn of the programs.
pub(super) const TURN_PAGE: u32 = u32::MAX;

/// The pages of a partition after page 0, by number.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages(pub(super) BTreeMap<u32, String>);

pub(super) fn new_number() -> u32 {
    rand::random_range(1..TURN_PAGE)
}

impl Pages {
    /// Divides the entries of `text` into page 0 and further pages. Those that are still needed
    /// keep their numbers.
    pub(super) fn divide(&self, text: &str) -> (String, Self) {
        let mut rest: HashSet<&str> = text.split_terminator(',').collect();
        let mut pages = Self::default();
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
            pages.0.insert(new_number(), part);
        }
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
