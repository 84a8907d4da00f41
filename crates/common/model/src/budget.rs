//! A resource of a node that many holders share, such as a part of its memory.
//!
//! A holder may grow up to a multiple of what is still free. The largest holder therefore stops
//! first, and leaves room for the others without knowing them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

#[derive(Debug, Default)]
struct Total {
    max: usize,
    used: AtomicUsize,
}

impl Total {
    fn free(&self) -> usize {
        self.max.saturating_sub(self.used.load(Relaxed))
    }
}

#[derive(Debug, Default)]
struct Holder {
    total: Arc<Total>,
    bytes: AtomicUsize,
}

#[derive(Debug)]
struct Holders<K> {
    by_name: BTreeMap<K, Weak<Holder>>,
    /// The number of names at which those without a share are removed.
    clean_at: usize,
}

/// A limit for holders with names of type `K`. All clones share it.
#[derive(Clone, Debug)]
pub struct Budget<K> {
    total: Arc<Total>,
    holders: Arc<Mutex<Holders<K>>>,
}

/// Returns the bytes that a holder can add until it has `multiple` times the free ones.
fn room(held: usize, free: usize, multiple: usize) -> usize {
    free.saturating_mul(multiple).saturating_sub(held) / (multiple + 1)
}

/// The places of a stored table, whose holders a new leader does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Places {
    pub used: usize,
    pub total: usize,
}

impl Places {
    pub fn free(self) -> usize {
        self.total.saturating_sub(self.used)
    }

    pub fn ratio(self) -> f64 {
        self.used as f64 / self.total.max(1) as f64
    }
}

/// The use of a budget at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BudgetUse<K> {
    pub used_bytes: usize,
    pub max_bytes: usize,
    /// The largest holder and its bytes.
    pub largest: Option<(K, usize)>,
    /// A holder is refused at this multiple of the free bytes.
    pub multiple: usize,
}

impl<K> BudgetUse<K> {
    /// Returns a number that reaches 1 when the largest holder is refused.
    pub fn ratio(&self) -> f64 {
        let held = self.largest.as_ref().map_or(0, |it| it.1);
        let free = self.max_bytes.saturating_sub(self.used_bytes);
        let limit = self.used_bytes + room(held, free, self.multiple);
        self.used_bytes as f64 / limit.max(1) as f64
    }

    pub fn named<N>(self, name: impl FnOnce(K) -> N) -> BudgetUse<N> {
        BudgetUse {
            used_bytes: self.used_bytes,
            max_bytes: self.max_bytes,
            largest: self.largest.map(|(key, bytes)| (name(key), bytes)),
            multiple: self.multiple,
        }
    }
}

impl<K: Clone + Ord> Budget<K> {
    pub fn new(max_bytes: usize) -> Self {
        Self {
            total: Arc::new(Total {
                max: max_bytes,
                used: AtomicUsize::new(0),
            }),
            holders: Arc::new(Mutex::new(Holders {
                by_name: BTreeMap::new(),
                clean_at: 0,
            })),
        }
    }

    pub fn max_bytes(&self) -> usize {
        self.total.max
    }

    pub fn used_bytes(&self) -> usize {
        self.total.used.load(Relaxed)
    }

    /// Returns an empty share. The shares with the same name count as one holder.
    pub fn share(&self, name: K) -> Share {
        let mut holders = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        if holders.by_name.len() >= holders.clean_at {
            holders.by_name.retain(|_, it| it.strong_count() > 0);
            holders.clean_at = 2 * holders.by_name.len() + 16;
        }
        let known = holders.by_name.entry(name).or_default();
        let holder = known.upgrade().unwrap_or_else(|| {
            Arc::new(Holder {
                total: Arc::clone(&self.total),
                bytes: AtomicUsize::new(0),
            })
        });
        *known = Arc::downgrade(&holder);
        Share { holder, bytes: 0 }
    }

    /// Like [`Share::room`], for a holder with these bytes.
    pub fn room(&self, held: usize, multiple: usize) -> usize {
        room(held, self.total.free(), multiple)
    }

    pub fn usage(&self, multiple: usize) -> BudgetUse<K> {
        let holders = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        let all = holders.by_name.iter();
        let sizes = all.filter_map(|(name, it)| Some((name, it.upgrade()?.bytes.load(Relaxed))));
        let largest = sizes.max_by_key(|(_, bytes)| *bytes);
        BudgetUse {
            used_bytes: self.used_bytes(),
            max_bytes: self.total.max,
            largest: largest.map(|(name, bytes)| (name.clone(), bytes)),
            multiple,
        }
    }
}

/// A part of the bytes of one holder. Dropping it releases them. The default belongs to
/// no budget, and has no room.
#[derive(Debug, Default)]
pub struct Share {
    holder: Arc<Holder>,
    bytes: usize,
}

impl Share {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes of all shares of the holder.
    pub fn held(&self) -> usize {
        self.holder.bytes.load(Relaxed)
    }

    /// Returns an empty share of the same holder.
    #[must_use]
    pub fn another(&self) -> Self {
        let holder = Arc::clone(&self.holder);
        Self { holder, bytes: 0 }
    }

    pub fn has_same_holder(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.holder, &other.holder)
    }

    /// Never fails, because a new leader must load its state even if that exceeds the limit.
    pub fn set(&mut self, bytes: usize) {
        // A decrease is a wrapping addition, so other threads never see an inflated value.
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if change != 0 {
            self.holder.bytes.fetch_add(change, Relaxed);
            self.holder.total.used.fetch_add(change, Relaxed);
        }
    }

    /// Returns the bytes that the holder can add until it has `multiple` times the free ones.
    pub fn room(&self, multiple: usize) -> usize {
        let Holder { total, bytes } = &*self.holder;
        room(bytes.load(Relaxed), total.free(), multiple)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_holder_stops_first_and_is_named() {
        let budget = Budget::new(1600);
        let mut parts = [budget.share("large"), budget.share("large")];
        for part in &mut parts {
            part.set(part.room(3));
        }
        assert_eq!(parts.each_ref().map(Share::bytes), [1200, 0]);
        let mut small = budget.share("small");
        small.set(100);
        assert_eq!((parts[1].room(3), small.room(3)), (0, 200));
        let usage = budget.usage(3);
        assert_eq!((usage.ratio(), usage.largest), (1.0, Some(("large", 1200))));
        drop(parts);
        let usage = budget.usage(3);
        assert_eq!(
            (usage.used_bytes, usage.largest),
            (100, Some(("small", 100)))
        );
    }
}
