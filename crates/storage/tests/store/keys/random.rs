//! Random histories, with an indexer that is often behind.

use quipu_model::{Offset, batch::Compression};
use quipu_storage::{
    Direction,
    io::{Disk, FaultyDisk},
};

use super::harness::{Harness, INDEXER, batch, indexed};

struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % limit
    }
}

fn append(log: &Harness, dice: &mut Dice) {
    let batches = (0..=dice.below(4)).map(|_| {
        let codec = match dice.below(8) {
            0 => Compression::Lz4,
            _ => Compression::None,
        };
        // The key 1 fills whole pages of a run.
        let count = match dice.below(8) {
            // The records of such a batch are read one by one.
            0 => 25 + dice.below(25),
            _ => 1 + dice.below(4).pow(2) * dice.below(3),
        };
        batch(
            (0..count).map(|_| dice.below(30).checked_sub(9).unwrap_or(1) as u32),
            codec,
        )
    });
    log.append(batches.collect());
}

fn damage(log: &Harness, dice: &mut Dice) {
    let files = log.key_files();
    let Some(path) = files.get(dice.below(files.len() as u64 + 1) as usize) else {
        return;
    };
    let len = log.disk.file_bytes(path).unwrap().len() as u64;
    match dice.below(3) {
        _ if len == 0 => {}
        0 => log.disk.flip_bit(path, dice.below(len), 3),
        1 => log.disk.break_sector(path, dice.below(len)),
        _ => log.disk.remove_file(path).unwrap(),
    }
}

fn check(log: &Harness, dice: &mut Dice) {
    let (scanned, all) = (log.scan(), log.offsets());
    for direction in [Direction::Forward, Direction::Backward].repeat(2) {
        let max_bytes = [0, 700, 1 << 20][dice.below(3) as usize];
        let mut query = log.query(1 + dice.below(5).pow(2) as u32, direction, max_bytes);
        if dice.below(2) == 0 {
            let start = all.start.plus(dice.below(all.end.since(all.start) + 1));
            query.offsets = start..start.plus(dice.below(all.end.since(start) + 1));
        }
        log.check(&scanned, query);
    }
}

#[test]
fn a_search_finds_what_a_scan_finds() {
    for seed in 0..12 {
        let dice = &mut Dice(seed);
        let mut log = Harness::new(FaultyDisk::new(seed), indexed(), 8 << (seed % 4));
        log.fill(1);
        for _ in 0..250 {
            match dice.below(100) {
                0..35 => append(&log, dice),
                35..55 => log.commit(),
                55..72 => drop(log.step(INDEXER)),
                72..84 => log.finish(INDEXER),
                84..88 => log.truncate(),
                88..91 => log.crash(dice.below(1000)),
                91..94 => damage(&log, dice),
                94..96 if seed % 3 != 0 => log.compact(),
                96 => {
                    let before = Offset::new(dice.below(log.committed.get() + 1));
                    log.log.trim(before).unwrap();
                }
                97 => log.wait_for_erasure(),
                98 => log.store.checkpoint().unwrap(),
                _ => log.configure(|it| it.has_key_index = dice.below(4) > 0),
            }
            check(&log, dice);
        }
        log.check_all_keys();
    }
}
