//! Many producers in their stored form. Most have left, and a map would take six times the memory.

use bytes::Bytes;
use quipu_model::{Offset, ProducerId};

use super::state::ProducerState;

/// A lookup decodes at most this many producers.
const RUN: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct PackedProducers {
    /// The producers as in a `.producers` file, in the order of their ids.
    bytes: Bytes,
    is_plain: bool,
    /// The first id and the position of each run.
    runs: Box<[(ProducerId, u32)]>,
    pub(super) count: usize,
    /// No batch of these producers begins at this offset or later.
    pub(super) written_to: Offset,
}

impl PackedProducers {
    /// Takes `count` producers from the start of `bytes` without copying them, and shows each to
    /// `visit`. Returns `None` if they are incomplete or not sorted.
    pub(super) fn take(
        bytes: &mut Bytes,
        (count, is_plain): (usize, bool),
        mut visit: impl FnMut(ProducerId, &ProducerState),
    ) -> Option<Self> {
        let (mut rest, mut runs) = (&bytes[..], Vec::new());
        let (mut previous, mut written_to) = (None, Offset::ZERO);
        for number in 0..count {
            let position = (bytes.len() - rest.len()) as u32;
            let (id, state) = ProducerState::decode(&mut rest, is_plain)?;
            if previous.replace(id) >= Some(id) {
                return None;
            }
            if number % RUN == 0 {
                runs.push((id, position));
            }
            written_to = written_to.max(state.written_to());
            visit(id, &state);
        }
        let len = bytes.len() - rest.len();
        Some(Self {
            bytes: bytes.split_to(len),
            is_plain,
            runs: runs.into(),
            count,
            written_to,
        })
    }

    pub(super) fn of_sorted(producers: &[(ProducerId, ProducerState)]) -> Self {
        let (is_plain, mut out) = (producers.iter().all(|it| it.1.is_plain()), Vec::new());
        for (id, state) in producers {
            state.encode(*id, is_plain, &mut out);
        }
        let mut bytes = out.into_boxed_slice().into();
        let packed = Self::take(&mut bytes, (producers.len(), is_plain), |_, _| {});
        packed.unwrap_or_else(|| unreachable!("the producers are sorted"))
    }

    pub(super) fn get(&self, id: ProducerId) -> Option<ProducerState> {
        let run = self.runs.partition_point(|it| it.0 <= id).checked_sub(1)?;
        let found = self.iter_from(self.runs[run].1).find(|it| it.0 >= id)?;
        (found.0 == id).then_some(found.1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ProducerId, ProducerState)> {
        self.iter_from(0)
    }

    fn iter_from(&self, position: u32) -> impl Iterator<Item = (ProducerId, ProducerState)> {
        let mut rest = &self.bytes[position as usize..];
        std::iter::from_fn(move || ProducerState::decode(&mut rest, self.is_plain))
    }
}
