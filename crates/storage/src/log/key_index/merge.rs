//! Merges consecutive parts into one run, in steps. It keeps no buffer between them.

use std::io;

use super::{
    entry::sorted,
    parts::Part,
    query::Reach,
    run::{PAGE_ENTRIES, Run, RunWriter},
    source::Source,
};

/// The entries that one step reads from all runs together.
const STEP_ENTRIES: usize = 32 << 10;

#[derive(Debug)]
pub(in crate::log) struct Merge {
    inputs: Vec<Input>,
    writer: RunWriter,
}

#[derive(Debug)]
struct Input {
    part: Part,
    /// The number of entries that are merged.
    done: usize,
}

impl Input {
    fn left(&self) -> usize {
        self.part.run.entries - self.done
    }
}

/// Returns the sources of the run that replaces these parts.
pub(in crate::log) fn merged_sources(parts: &[Part]) -> Vec<Source> {
    let mut sources: Vec<Source> = parts.iter().flat_map(Part::sources).collect();
    sources.dedup_by(|later, earlier| {
        let is_same = later.segment == earlier.segment;
        if is_same {
            earlier.offsets.end = later.offsets.end;
        }
        is_same
    });
    sources
}

impl Merge {
    pub(in crate::log) fn new(parts: Vec<Part>, writer: RunWriter) -> Self {
        let inputs = parts.into_iter().map(|part| Input { part, done: 0 });
        let inputs = inputs.collect();
        Self { inputs, writer }
    }

    pub(in crate::log) fn number(&self) -> u64 {
        self.writer.number()
    }

    pub(in crate::log) fn is_complete(&self) -> bool {
        self.inputs.iter().all(|it| it.left() == 0)
    }

    /// Returns the number of entries that it has read. Blocks.
    pub(in crate::log) fn step(&mut self) -> io::Result<usize> {
        let all_left = self.inputs.iter().map(Input::left).sum::<usize>().max(1);
        // Hashes are uniform, so pieces in proportion to their runs end at similar hashes.
        let mut pieces = Vec::new();
        for input in &self.inputs {
            let end = input.done + input.left() * STEP_ENTRIES / all_left;
            let mut piece = Vec::new();
            let pages = input.done / PAGE_ENTRIES..end / PAGE_ENTRIES + 1;
            input.part.run.read_pages(pages, &mut piece, Reach::Disk)?;
            piece.drain(..input.done % PAGE_ENTRIES);
            pieces.push(piece);
        }
        let unfinished = self.inputs.iter().zip(&pieces);
        let unfinished = unfinished.filter(|(input, piece)| piece.len() < input.left());
        let bound = unfinished.filter_map(|(_, it)| it.last().copied()).min();
        let read = pieces.iter().map(Vec::len).sum();
        let mut merged = Vec::with_capacity(read);
        for (input, piece) in self.inputs.iter_mut().zip(pieces) {
            let taken = piece.partition_point(|it| bound.is_none_or(|bound| *it <= bound));
            input.done += taken;
            let offsets = &input.part.offsets;
            merged.extend(
                piece[..taken]
                    .iter()
                    .filter(|it| offsets.contains(&it.offset)),
            );
        }
        self.writer.write(&sorted(&merged)).map(|()| read)
    }

    pub(in crate::log) fn finish(self) -> io::Result<Run> {
        self.writer.finish()
    }
}
