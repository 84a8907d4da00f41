//! The part that a replica takes in its group. `RunState` says whether it has an instance for that.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has had no leader since its start, and campaigns when its timer expires.
    Starting,
    /// It has had no leader since its start, and waits for its turn without a timer.
    Dormant,
    /// It was dormant, and has its turn to find or elect a leader.
    Seeking,
    /// It has led or followed since its start, and sends or expects heartbeats.
    Active,
    /// Its group has agreed to send no heartbeats.
    Quiesced,
}

impl Phase {
    /// The table of transitions.
    pub(crate) fn may_become(self, next: Self) -> bool {
        use Phase::*;
        // An instance can fail, and a leader can send a message, at any time.
        match self {
            Starting => matches!(next, Active | Dormant),
            Dormant => matches!(next, Starting | Active | Seeking | Quiesced),
            Seeking => matches!(next, Starting | Active | Dormant),
            Active => matches!(next, Starting | Quiesced),
            Quiesced => matches!(next, Starting | Active),
        }
    }

    /// Returns whether the timers of the replica are off.
    pub(crate) fn is_quiet(self) -> bool {
        matches!(self, Self::Dormant | Self::Quiesced)
    }

    pub(crate) fn has_had_leader(self) -> bool {
        matches!(self, Self::Active | Self::Quiesced)
    }

    /// Returns whether the stored vote can name a leader from long before the restart.
    pub(crate) fn hides_leader(self) -> bool {
        matches!(self, Self::Dormant | Self::Seeking)
    }
}
