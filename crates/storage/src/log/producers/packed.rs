//! Many producers in their stored form. Most have left, and a map would take six times the memory.

use bytes::Bytes;
use quipu_model::{Offset, ProducerId};

use super::state::ProducerState;

/// A lookup decodes at most this many producers.
const RUN: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct PackedProducers {
    /// The producers as in a `.producers` file, in the order of their ids.
    pub(super) bytes: Bytes,
    is_plain: bool,
    runs: Box<[Run]>,
    pub(super) count: usize,
    /// No batch of these producers begins at this offset or later.
    pub(super) written_to: Offset,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    first: ProducerId,
    end: u32,
    /// The bytes can come from the disk. See [`crate::log::mapped_producers`].
    crc: u32,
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
        for taken in (0..count).step_by(RUN) {
            let (start, mut first) = (rest, None);
            for _ in 0..RUN.min(count - taken) {
                let (id, state) = ProducerState::decode(&mut rest, is_plain)?;
                if previous.replace(id) >= Some(id) {
                    return None;
                }
                first.get_or_insert(id);
                written_to = written_to.max(state.written_to());
                visit(id, &state);
            }
            runs.push(Run {
                first: first?,
                end: (bytes.len() - rest.len()) as u32,
                crc: crc32fast::hash(&start[..start.len() - rest.len()]),
            });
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
        let after = self.runs.partition_point(|it| it.first <= id);
        let found = self.run(after.checked_sub(1)?).find(|it| it.0 >= id)?;
        (found.0 == id).then_some(found.1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ProducerId, ProducerState)> {
        (0..self.runs.len()).flat_map(|at| self.run(at))
    }

    fn run(&self, at: usize) -> impl Iterator<Item = (ProducerId, ProducerState)> {
        let start = at.checked_sub(1).map_or(0, |before| self.runs[before].end);
        let mut rest = &self.bytes[start as usize..self.runs[at].end as usize];
        assert!(
            crc32fast::hash(rest) == self.runs[at].crc,
            "a temporary table of producers is corrupt: start the node again, and check its disk"
        );
        std::iter::from_fn(move || ProducerState::decode(&mut rest, self.is_plain))
    }
}
