//! Selects the batches that a consumer of committed records would see.

use std::{cmp::Reverse, collections::HashSet};

use quipu_model::{Offset, RecordBatch};

use crate::{cursor::whole_batches, source::SourceRecords};

/// Also returns the offset after the last batch of the answer.
pub(super) fn committed_batches(
    records: SourceRecords,
) -> Result<(Vec<RecordBatch>, Offset), String> {
    let (mut later, mut aborting) = (records.aborted, HashSet::new());
    later.sort_unstable_by_key(|it| Reverse(it.1));
    let (mut committed, mut next) = (Vec::new(), Offset::ZERO);
    for batch in whole_batches(records.batches) {
        let batch =
            batch.map_err(|it| format!("the source has sent what cannot be stored: {it}"))?;
        let header = *batch.header();
        next = header.next_offset();
        while let Some((producer, _)) = later.pop_if(|it| it.1 < next) {
            aborting.insert(producer);
        }
        if header.is_control() {
            aborting.remove(&header.producer_id);
        } else if !(header.is_transactional() && aborting.contains(&header.producer_id)) {
            committed.push(batch);
        }
    }
    Ok((committed, next))
}
