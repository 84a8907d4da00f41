//! Readers that decompress within the budget of the node.

use anyhow::Result;
use quipu_tests::scratch;

use crate::roles::fronts::Fronts;

#[test]
fn a_stream_returns_compressed_entries_of_any_size() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1 --config max.message.bytes=8000000")?;
    let sizes = [10, 700_000, 700_000, 3 << 20, 20];
    let lines = sizes.map(|it| "x".repeat(it) + "\n").concat();
    fronts.pipe(&lines, "produce t --compression zstd")?;
    let sizes_of = |command| -> Result<Vec<usize>> {
        let values = fronts.redis(command)?.into_iter();
        Ok(values
            .filter(|it| it.starts_with('x'))
            .map(|it| it.len())
            .collect())
    };
    assert_eq!(sizes_of("XRANGE t - +")?, sizes);
    assert!(sizes_of("XREVRANGE t + -")?.iter().rev().eq(&sizes));
    Ok(())
}
