//! The changes of a manifest with which an export passes a record or a loss.

use quipu_client::Baseline;
use quipu_columnar::Need;

use crate::{
    history::{Gap, Lane},
    manifest::Manifest,
};

/// What a partition needs before it can continue.
#[derive(Debug)]
pub(crate) enum Amendment {
    Columns(Vec<Need>),
    /// With the baseline that passes it, if the topic still has its offsets.
    Gap(Gap, Option<Baseline>),
    Complete(Lane),
}

impl Amendment {
    pub(crate) fn apply(&self, manifest: &mut Manifest) {
        match self {
            Self::Columns(needs) => {
                let mut schema = manifest.schema().unwrap_or_default();
                for need in needs {
                    // The next pass meets a conflict again, and reports it with its record.
                    let _ = schema.follow(need, &manifest.notation, manifest.reads_text);
                }
                manifest.set_schema(schema);
            }
            Self::Gap(gap, baseline) => {
                manifest.history.accept(gap);
                if let Some((partition, baseline)) = gap.partition.zip(*baseline) {
                    manifest.set_baseline(partition, baseline);
                }
            }
            Self::Complete(lane) => manifest.history.backfills[lane.0 - 1].is_complete = true,
        }
    }
}
