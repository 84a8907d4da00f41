//! The snapshots and the data directories in `tests/compatibility`.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use flate2::read::GzDecoder;

use crate::repository;

const UPDATE: &str = "QUIPU_UPDATE_SNAPSHOTS";

/// A list of the names that users can depend on, one for each line.
#[derive(Debug)]
pub struct Snapshot {
    file: PathBuf,
    lines: BTreeSet<String>,
}

impl Snapshot {
    /// Reads a file in `tests/compatibility`.
    ///
    /// # Errors
    /// Returns an error if the file can't be read.
    pub fn read(name: &str) -> Result<Self> {
        let file = Path::new("tests/compatibility").join(name);
        let text = fs::read_to_string(repository().join(&file))
            .with_context(|| format!("cannot read {}", file.display()))?;
        let lines = text.lines().map(str::to_owned).collect();
        Ok(Self { file, lines })
    }

    /// Returns the lines of the file.
    pub fn lines(&self) -> &BTreeSet<String> {
        &self.lines
    }

    /// Compares the snapshot with this build. With `QUIPU_UPDATE_SNAPSHOTS`, it adds new lines to
    /// the file. It never removes a line, because that needs a decision.
    ///
    /// # Errors
    /// Returns an error that lists the lines which only one side has.
    pub fn check(&self, offered: &BTreeSet<String>) -> Result<()> {
        let file = self.file.display();
        ensure!(
            self.lines.is_subset(offered),
            "this build lacks these lines of {file}:\n{}Programs of users can depend on them. \
             Restore them. If users gain by the change, give its upgrade step in CHANGELOG.md, and \
             delete the lines by hand.",
            text(self.lines.difference(offered))
        );
        if env::var_os(UPDATE).is_some() {
            return Ok(fs::write(repository().join(&self.file), text(offered))?);
        }
        ensure!(
            offered.is_subset(&self.lines),
            "{file} lacks these lines:\n{}Run this test with {UPDATE}=1 to add them.",
            text(offered.difference(&self.lines))
        );
        Ok(())
    }
}

fn text<'a>(lines: impl IntoIterator<Item = &'a String>) -> String {
    lines
        .into_iter()
        .flat_map(|line| [line.as_str(), "\n"])
        .collect()
}

/// Returns the directory with the archives that releases have written.
fn archives() -> PathBuf {
    repository().join("tests/compatibility/data")
}

/// Unpacks one of the archives, such as `bbb5521-killed`, into a directory.
///
/// # Errors
/// Returns an error if the archive can't be read or the directory can't be written.
pub fn unpack(name: &str, directory: &Path) -> Result<()> {
    let path = archives().join(format!("{name}.tar.gz"));
    let file = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(tar::Archive::new(GzDecoder::new(file)).unpack(directory)?)
}
