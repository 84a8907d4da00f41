//! Creates an object without copying its batches.

use bytes::Bytes;
use quipu_model::{LeaderEpoch, Offset, TimestampMs};

use crate::{AbortedTransaction, Block, EpochStart, Footer, Object, batch_places};

#[derive(Debug)]
pub struct ObjectBuilder {
    footer: Footer,
    parts: Vec<Bytes>,
    epochs: Vec<EpochStart>,
    block_bytes: usize,
}

#[derive(Debug)]
pub struct BuiltObject {
    pub object: Object,
    /// The content of the object.
    pub parts: Vec<Bytes>,
    pub epochs: Vec<EpochStart>,
}

impl ObjectBuilder {
    /// A block grows until it has `block_bytes`.
    pub fn new(base: Offset, block_bytes: usize) -> Self {
        Self {
            footer: Footer {
                base,
                blocks: Vec::new(),
            },
            parts: Vec::new(),
            epochs: Vec::new(),
            block_bytes,
        }
    }

    /// Returns the offset at which the next batches must continue.
    pub fn next(&self) -> Offset {
        self.footer
            .blocks
            .last()
            .map_or(self.footer.base, |it| it.next)
    }

    pub fn data_bytes(&self) -> u32 {
        self.footer
            .blocks
            .last()
            .map_or(0, |it| it.position + it.bytes)
    }

    /// Adds whole batches, with the aborted transactions that have records in them.
    pub fn push(&mut self, batches: Bytes, aborted: &[AbortedTransaction]) {
        let (next, position) = (self.next(), self.data_bytes());
        let has_room = |it: &mut Block| (it.bytes as usize) < self.block_bytes;
        let mut block = self.footer.blocks.pop_if(has_room).unwrap_or(Block {
            next,
            position,
            bytes: 0,
            crc: 0,
            max_timestamp: TimestampMs::NONE,
            aborted: Vec::new(),
        });
        for (header, _) in batch_places(&batches) {
            assert!(
                header.next_offset() > block.next,
                "a batch is uploaded out of order"
            );
            block.next = header.next_offset();
            if header.record_count > 0 && !header.is_control() {
                block.max_timestamp = block.max_timestamp.max(header.max_timestamp);
            }
            let (epoch, offset) = (header.leader_epoch, header.base_offset);
            if self.epochs.last().is_none_or(|last| last.epoch < epoch) {
                self.epochs.push(EpochStart { epoch, offset });
            }
        }
        let mut crc = crc32fast::Hasher::new_with_initial(block.crc);
        crc.update(&batches);
        block.crc = crc.finalize();
        block.bytes += batches.len() as u32;
        block.aborted.extend(aborted);
        self.footer.blocks.push(block);
        self.parts.push(batches);
    }

    /// Returns `None` if there are no batches.
    pub fn finish(
        mut self,
        epoch: LeaderEpoch,
        random: u32,
        aged_from: TimestampMs,
    ) -> Option<BuiltObject> {
        let footer = self.footer.encode();
        let object = Object {
            base: self.footer.base,
            next: self.next(),
            epoch,
            random,
            data_bytes: self.data_bytes(),
            footer_bytes: footer.len() as u32,
            max_timestamp: self.footer.blocks.iter().map(|it| it.max_timestamp).max()?,
            aged_from,
        };
        self.parts.push(footer);
        Some(BuiltObject {
            object,
            parts: self.parts,
            epochs: self.epochs,
        })
    }
}
