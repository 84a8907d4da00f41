//! Wrappers of [`DeadLetterQueue`] and its types. They are no aliases, because their fields differ.

use bytes::Bytes;

use crate::{Client, DeadLetter, DeadLetterFilter, DeadLetterQueue, Offset, Result};

/// Selects dead letters, like [`DeadLetterFilter`].
#[deprecated(note = "use `DeadLetterFilter`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Letters {
    /// Only this partition.
    pub partition: Option<u32>,
    /// Only offsets from this one on.
    pub from: Option<Offset>,
    /// Only offsets before this one.
    pub to: Option<Offset>,
    /// Only records with this key.
    pub key: Option<Bytes>,
    /// Also dead letters that were already redriven.
    pub redriven: bool,
}

impl Letters {
    fn to_filter(&self) -> DeadLetterFilter {
        DeadLetterFilter {
            queue: None,
            partition: self.partition,
            from: self.from,
            to: self.to,
            key: self.key.clone(),
            include_redriven: self.redriven,
        }
    }
}

/// The result of [`DeadLetters::redrive`].
#[deprecated(note = "use `RedriveSummary`")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redriven {
    /// The number of redriven dead letters.
    pub sent: u64,
    /// The number of dead letters that cannot be redriven.
    pub kept: u64,
}

/// A dead-letter topic.
#[deprecated(note = "use `DeadLetterQueue`")]
#[derive(Clone, Debug)]
pub struct DeadLetters(DeadLetterQueue);

impl DeadLetters {
    /// Calls [`DeadLetterQueue::new`].
    pub fn new(client: &Client, topic: impl Into<String>) -> Self {
        Self(DeadLetterQueue::new(client, topic))
    }

    /// Calls [`DeadLetterQueue::read`].
    pub async fn read(&self, which: &Letters, visit: impl FnMut(DeadLetter) -> bool) -> Result<()> {
        self.0.read(&which.to_filter(), visit).await
    }

    /// Calls [`DeadLetterQueue::redrive`].
    pub async fn redrive(&self, which: &Letters) -> Result<Redriven> {
        let summary = self.0.redrive(&which.to_filter()).await?;
        Ok(Redriven {
            sent: summary.sent,
            kept: summary.skipped,
        })
    }
}
