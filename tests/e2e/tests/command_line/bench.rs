//! Tests the load generator.

use anyhow::Result;
use serde_json::Value;

use super::apply::start;

#[test]
fn a_group_reads_along_only_the_new_records_and_is_deleted() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("bench produce --partitions 3 --records 500")?;
    let line = "bench produce --records 200 --producers 2 --read-along --json";
    let report: Value = serde_json::from_str(&shell.ok(line)?)?;
    // The earlier records have no header, so they would leave no sample.
    assert!(report["latency_ms"]["p50"].as_f64() > Some(0.0), "{report}");
    shell.prints("bench consume --json", r#""records":700"#)?;
    assert!(!shell.ok("group list")?.contains("bench-"));
    Ok(())
}
