//! The objects that a leader has sent, but not yet named in an entry.
//!
//! An upload that fails or is cancelled leaves them to the next one. Its last request goes on.

use futures::future::{BoxFuture, Shared};
use quipu_model::Term;
use quipu_remote::{BucketError, EpochStart, Object};

#[derive(Clone, Debug)]
pub(crate) struct Piece {
    pub(crate) object: Object,
    pub(crate) epochs: Vec<EpochStart>,
}

pub(crate) type Sending = Shared<BoxFuture<'static, Result<(), BucketError>>>;

#[derive(Debug, Default)]
pub(crate) struct Drafts {
    pub(crate) upload: Draft,
    /// The smaller objects of a compacted log.
    pub(crate) replacement: Draft,
}

#[derive(Debug, Default)]
pub(crate) struct Draft {
    /// The term and the compaction mark of the log from which the objects were built.
    source: Option<(Term, (u32, u64))>,
    pieces: Vec<(Piece, Sending)>,
    /// Whether no upload has run since the last sweep.
    is_idle: bool,
}

impl Draft {
    /// Returns the objects that an upload can still use, once the store has confirmed them.
    pub(crate) async fn resume(&mut self, term: Term, mark: (u32, u64)) -> Vec<Piece> {
        if self.source.replace((term, mark)) != Some((term, mark)) {
            self.clear();
        }
        self.is_idle = false;
        // Each earlier request has ended before the next one began.
        if let Some((_, sending)) = self.pieces.last()
            && sending.clone().await.is_err()
        {
            self.pieces.pop();
        }
        self.pieces.iter().map(|it| it.0.clone()).collect()
    }

    pub(crate) fn push(&mut self, piece: Piece, sending: Sending) {
        self.pieces.push((piece, sending));
    }

    pub(crate) fn clear(&mut self) {
        self.pieces = Vec::new();
    }

    /// Returns the names that a sweep must keep. Two sweeps without an upload give the objects up.
    pub(crate) fn spare(&mut self) -> Vec<String> {
        if std::mem::replace(&mut self.is_idle, true) {
            self.clear();
        }
        self.pieces.iter().map(|it| it.0.object.name()).collect()
    }
}
