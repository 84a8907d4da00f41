//! Passes over the keys of a batch with bounded memory, and decodes nothing else.

use super::{
    BatchError, Compression, RecordBatch, RecordProblem, record::RawRecord, varint, window::Window,
};
use crate::Offset;

/// The bytes of a record that are taken before the length of its key is known.
const FIRST_BYTES: usize = 64;

/// The fields of a record up to the length of its key.
struct Head {
    offset_delta: u32,
    len: usize,
    key_len: Option<usize>,
}

impl Head {
    #[inline(always)]
    fn parse(body: &[u8]) -> Result<Self, RecordProblem> {
        let mut rest = body;
        let found = RawRecord::take_head(&mut rest)?.offset_delta;
        let key_len = usize::try_from(varint::take_i32(&mut rest)?).ok();
        Ok(Self {
            offset_delta: u32::try_from(found).map_err(|_| RecordProblem::OffsetDelta { found })?,
            len: body.len() - rest.len(),
            key_len,
        })
    }
}

impl RecordBatch {
    /// Calls `visit` with the key and the offset of each record that has a key. Of a compressed
    /// batch, it holds only a window and one key in memory.
    ///
    /// # Errors
    /// Returns an error if the records cannot be read. It does not check all their fields.
    pub fn visit_keys(&self, mut visit: impl FnMut(&[u8], Offset)) -> Result<(), BatchError> {
        let header = &self.header;
        if header.compression() == Compression::None || header.record_count == 0 {
            return self.visit(|it| it.key.into_iter().for_each(|key| visit(key, it.offset)));
        }
        let (mut window, mut taken) = (Window::of(self)?, Vec::new());
        for index in 0..header.record_count {
            let length = window.begin(index)?;
            taken.clear();
            window.pass(length.min(FIRST_BYTES), Some(&mut taken))?;
            let head = Head::parse(&taken).map_err(|it| window.error(it))?;
            if let Some(key_len) = head.key_len {
                let key = head.len..head.len + key_len;
                window.pass(key.end.saturating_sub(taken.len()), Some(&mut taken))?;
                let offset = header.base_offset.plus(head.offset_delta.into());
                visit(&taken[key], offset);
            }
            window.pass(length - taken.len(), None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LeaderEpoch, TimestampMs, batch::BatchBuilder};

    #[test]
    fn keys_of_any_size_come_whole_and_with_their_offsets() {
        let bytes = Vec::from_iter((0..70_000_u32).map(|it| (it % 251) as u8));
        let sizes = [None, Some(0), Some(1), Some(59), Some(64), Some(70_000)];
        for codec in Compression::ALL {
            let mut builder = BatchBuilder::new(codec);
            for (key, value) in sizes.iter().flat_map(|key| sizes.map(|it| (*key, it))) {
                let [key, value] = [key, value].map(|size| size.map(|it| &bytes[..it]));
                builder.append(TimestampMs::new(1), key, value, &[("a", None)]);
            }
            let batch = builder.build().unwrap();
            let batch = batch.stamped(Offset::new(1000), LeaderEpoch::new(1));
            let records = batch.records().unwrap().map(Result::unwrap);
            let expected = records.filter_map(|it| Some((it.key?.to_vec(), it.offset)));
            let mut found = Vec::new();
            let visited = batch.visit_keys(|key, offset| found.push((key.to_vec(), offset)));
            assert!(visited.is_ok() && found.len() == 30, "{codec:?}");
            assert!(found.into_iter().eq(expected), "{codec:?}");
        }
    }
}
