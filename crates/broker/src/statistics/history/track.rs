//! The values of one series over the last day.
//!
//! Time is counted in *slots*: the number of sample intervals since the Unix epoch.

/// The number of values in the last hour, which is also its number of slots.
pub(super) const HOUR_VALUES: u64 = 360;
pub(super) const DAY_VALUES: u64 = 288;
/// The number of slots whose mean is one value of the day.
pub(super) const SLOTS_PER_DAY_VALUE: u64 = 30;
pub(super) const DAY_SLOTS: u64 = DAY_VALUES * SLOTS_PER_DAY_VALUE;

/// A series. It needs no memory for its values as long as they are all the same.
#[derive(Debug)]
pub(super) struct Track {
    last: f32,
    /// The first slot from which all values equal `last`.
    unchanged_since: u64,
    rings: Option<Box<Rings>>,
    /// The newest slot whose value was dropped for lack of memory.
    dropped: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Rings {
    hour: [f32; HOUR_VALUES as usize],
    day: [f32; DAY_VALUES as usize],
}

impl Track {
    pub(super) fn new(slot: u64, value: f32) -> Self {
        Self {
            last: value,
            unchanged_since: slot,
            rings: None,
            dropped: None,
        }
    }

    /// Adds the value of a slot after `previous`. A change takes one of the `spare_rings`. Without
    /// one, the series forgets its earlier values.
    pub(super) fn push(&mut self, previous: u64, slot: u64, value: f32, spare_rings: &mut usize) {
        if value.to_bits() != self.last.to_bits() {
            if !self.has_rings() && !self.last.is_nan() {
                match spare_rings.checked_sub(1) {
                    Some(left) => (self.rings, *spare_rings) = (Some(self.expand(previous)), left),
                    None => self.dropped = Some(previous),
                }
            }
            (self.last, self.unchanged_since) = (value, slot);
        }
        if let Some(rings) = &mut self.rings {
            for missed in (previous + 1).max(slot.saturating_sub(DAY_SLOTS))..slot {
                rings.write(missed, f32::NAN);
            }
            rings.write(slot, value);
        }
    }

    fn expand(&self, newest: u64) -> Box<Rings> {
        let mut rings = Box::new(Rings {
            hour: [f32::NAN; _],
            day: [f32::NAN; _],
        });
        for (ring, step) in [
            (&mut rings.hour[..], 1),
            (&mut rings.day[..], SLOTS_PER_DAY_VALUE),
        ] {
            let length = ring.len();
            for index in (self.unchanged_since / step..=newest / step)
                .rev()
                .take(length)
            {
                ring[index as usize % length] = self.last;
            }
        }
        rings
    }

    /// Releases the memory of a series that has not changed after `slot`.
    pub(super) fn shrink(&mut self, slot: u64, spare_rings: &mut usize) {
        if self.unchanged_since <= slot && self.rings.take().is_some() {
            *spare_rings += 1;
            self.dropped = self.unchanged_since.checked_sub(1);
        }
    }

    pub(super) fn has_rings(&self) -> bool {
        self.rings.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_rings() && self.last.is_nan()
    }

    /// Returns whether the series has dropped a value of this slot or a later one.
    pub(super) fn has_dropped_since(&self, slot: u64) -> bool {
        self.dropped >= Some(slot)
    }

    /// Returns the value of the `step` slots from `index * step` on. They must be within the last
    /// hour if `step` is 1, and otherwise within the last day.
    pub(super) fn value(&self, index: u64, step: u64) -> f32 {
        match &self.rings {
            Some(rings) if step == 1 => rings.hour[(index % HOUR_VALUES) as usize],
            Some(rings) => rings.day[(index % DAY_VALUES) as usize],
            None if index >= self.unchanged_since / step => self.last,
            None => f32::NAN,
        }
    }
}

impl Rings {
    fn write(&mut self, slot: u64, value: f32) {
        self.hour[(slot % HOUR_VALUES) as usize] = value;
        let slots = slot - slot % SLOTS_PER_DAY_VALUE..=slot;
        let values = slots.map(|slot| self.hour[(slot % HOUR_VALUES) as usize]);
        let known = values.filter(|value| !value.is_nan());
        let (sum, count) = known.fold((0.0, 0.0), |(sum, count), it| (sum + it, count + 1.0));
        // The mean of no values is NaN.
        self.day[(slot / SLOTS_PER_DAY_VALUE % DAY_VALUES) as usize] = sum / count;
    }
}
