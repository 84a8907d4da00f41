//! What `quipu mirror verify` has compared, and the file with which a later run continues.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result, ensure};
use quipu_client::operations::mirrors::MirrorStatus;
use quipu_notation::mirrors;
use serde::{Deserialize, Serialize};

use crate::files::{self, Readers};

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Verified {
    mirror: String,
    source_cluster_id: String,
    pub(super) equal_records: u64,
    pub(super) compacted_records: u64,
    /// The offset before which all records are equal, by `TOPIC/PARTITION`.
    pub(super) offsets: BTreeMap<String, u64>,
}

impl Verified {
    pub(super) fn load(path: Option<&Path>, mirror: &MirrorStatus) -> Result<Self> {
        let new = Self {
            mirror: mirrors::name(mirror).to_owned(),
            source_cluster_id: mirror.source_cluster_id.clone(),
            ..Self::default()
        };
        let Some(path) = path.filter(|it| it.exists()) else {
            return Ok(new);
        };
        let (text, path) = (files::read(path)?, path.display());
        if text.trim().is_empty() {
            return Ok(new);
        }
        let saved: Self = serde_json::from_str(&text)
            .with_context(|| format!("{path} is no progress file of `verify`: use another path"))?;
        ensure!(
            (&saved.mirror, &saved.source_cluster_id) == (&new.mirror, &new.source_cluster_id),
            "{path} has the progress of another mirror: use another path"
        );
        Ok(saved)
    }

    pub(super) fn save(&self, path: &Path) -> Result<()> {
        files::replace(path, &serde_json::to_string(self)?, Readers::All)
    }

    #[allow(clippy::disallowed_methods, reason = "the user's own file")]
    pub(super) fn remove(path: &Path) -> Result<()> {
        fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))
    }
}
