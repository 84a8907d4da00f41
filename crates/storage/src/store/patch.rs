//! Describes bytes by their differences from a base.
//!
//! The state of a partition consists of lists that grow at one end and shrink at the other. A patch
//! refers to each long run that the base has too, wherever it has moved:
//!
//! ```text
//! (length u32 | new bytes | position in the base u32 | length u32) …
//! ```

use std::{collections::HashMap, ops::Range};

use bytes::{Buf, BufMut};

/// A patch finds each common run of twice this length.
const BLOCK_BYTES: usize = 128;

/// Returns the patch that makes `new` from `base`, which begins at `base_at` in the whole base.
pub(super) fn diff(base: &[u8], base_at: usize, new: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut put = |literal: &[u8], copied: Range<usize>| {
        out.put_u32_le(literal.len() as u32);
        out.put_slice(literal);
        out.put_u32_le((base_at + copied.start) as u32);
        out.put_u32_le(copied.len() as u32);
    };
    if std::ptr::eq(base, new) {
        put(&[], 0..base.len());
        return out;
    }
    let blocks = base.chunks_exact(BLOCK_BYTES).enumerate();
    let blocks: HashMap<u32, usize> = blocks
        .map(|(number, block)| (crc32fast::hash(block), number * BLOCK_BYTES))
        .collect();
    let (mut done, mut at) = (0, 0);
    while let Some(block) = new.get(at..at + BLOCK_BYTES) {
        let found = blocks.get(&crc32fast::hash(block));
        let Some(&found) = found.filter(|found| base[**found..].starts_with(block)) else {
            at += 1;
            continue;
        };
        let earlier = base[..found].iter().rev().zip(new[done..at].iter().rev());
        let before = earlier.take_while(|(a, b)| a == b).count();
        let after = common_prefix(&base[found..], &new[at..]);
        put(&new[done..at - before], found - before..found + after);
        at += after;
        done = at;
    }
    put(&new[done..], 0..0);
    out
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.chunks_exact(BLOCK_BYTES).zip(b.chunks_exact(BLOCK_BYTES));
    let whole = blocks.take_while(|(a, b)| a == b).count() * BLOCK_BYTES;
    let rest = a[whole..].iter().zip(&b[whole..]);
    whole + rest.take_while(|(a, b)| a == b).count()
}

/// Returns `None` if the patch does not fit the base.
pub(super) fn apply(base: &[u8], mut patch: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    while !patch.is_empty() {
        let literal = patch.try_get_u32_le().ok()? as usize;
        out.put_slice(patch.split_off(..literal)?);
        let from = patch.try_get_u32_le().ok()? as usize;
        let len = patch.try_get_u32_le().ok()? as usize;
        out.put_slice(base.get(from..from + len)?);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn numbers(range: Range<u64>) -> Vec<u8> {
        range.flat_map(u64::to_le_bytes).collect()
    }

    #[test]
    fn a_patch_has_the_same_size_beside_ten_times_the_history() {
        let [short, long] = [1000, 10_000].map(|count| {
            let base = [numbers(0..count), numbers(1 << 40..(1 << 40) + count)].concat();
            let new = [
                numbers(7..count + 5),
                numbers(1 << 40..(1 << 40) + count + 9),
            ]
            .concat();
            let patch = diff(&base, 0, &new);
            assert_eq!(apply(&base, &patch).unwrap(), new);
            patch.len()
        });
        assert!(
            short < 200 && short.abs_diff(long) < 8,
            "{short} and {long}"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_patch_restores_any_edit(
            base in vec(0..3u8, 0..1500),
            edits in vec((0..1500usize, 0..300usize, vec(0..3u8, 0..200)), 0..4),
        ) {
            let mut new = base.clone();
            for (at, removed, added) in edits {
                new.splice(at.min(new.len())..(at + removed).min(new.len()), added);
            }
            let whole = [&[9; 5], base.as_slice()].concat();
            assert_eq!(apply(&whole, &diff(&base, 5, &new)).unwrap(), new);
            assert_eq!(apply(&whole, &diff(&base, 5, &base)).unwrap(), base);
        }
    }
}
