//! Figures that say what they have not seen.

/// A count, a size or an age, with how much of it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Figure<T> {
    /// The whole figure.
    Known(T),
    /// A lower bound, or an earlier value.
    Partial(T),
    /// No node can give it at present.
    #[default]
    Unknown,
    /// The client lacks the right to see it.
    Hidden,
}

impl<T> Figure<T> {
    /// Returns the part that is known, or zero. Use it to sort, but show the figure itself.
    pub fn lower_bound(self) -> T
    where
        T: Default,
    {
        match self {
            Self::Known(value) | Self::Partial(value) => value,
            Self::Unknown | Self::Hidden => T::default(),
        }
    }

    /// Returns how much the figure covers.
    pub fn coverage(&self) -> Coverage {
        match self {
            Self::Known(_) => Coverage::Whole,
            Self::Partial(_) | Self::Unknown => Coverage::Partial,
            Self::Hidden => Coverage::Hidden,
        }
    }
}

/// How much of something the nodes have reported. The coverage of a sum is the maximum of those of
/// its parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// Nothing is missing.
    #[default]
    Whole,
    /// The client lacks the right to see all of it.
    Hidden,
    /// A node or a leader is missing, or has not finished its measurement.
    Partial,
}

impl Coverage {
    /// Returns a reported value as a figure. An incomplete zero says nothing, so it has no value.
    pub fn of<T: Default + PartialEq>(self, value: T) -> Figure<T> {
        match self {
            Self::Whole => Figure::Known(value),
            _ if value != T::default() => Figure::Partial(value),
            Self::Hidden => Figure::Hidden,
            Self::Partial => Figure::Unknown,
        }
    }

    /// Returns this coverage, or [`Coverage::Partial`] if a part is missing.
    #[must_use]
    pub fn partial_if(self, is_missing: bool) -> Self {
        if is_missing { Self::Partial } else { self }
    }

    /// Returns this coverage, and at most [`Coverage::Hidden`] if a part is hidden.
    #[must_use]
    pub fn hidden_if(self, is_hidden: bool) -> Self {
        match self {
            Self::Whole if is_hidden => Self::Hidden,
            _ => self,
        }
    }
}
