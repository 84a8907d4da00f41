//! Files with data that the node can compute again. They are not synced, and end with a CRC-32.

use std::{io, path::Path};

use super::Store;
use crate::io::{read_file, write_file};

impl Store {
    /// Returns `None` if the file is missing or damaged.
    pub fn read_cache(&self, name: &str) -> Option<Vec<u8>> {
        let mut bytes = read_file(&*self.context.disk, Path::new(name)).ok()?;
        let crc = bytes.split_off(bytes.len().checked_sub(4)?);
        (crc == crc32fast::hash(&bytes).to_le_bytes()).then_some(bytes)
    }

    /// Replaces a file. After a crash, it can be the old one or damaged.
    pub fn write_cache(&self, name: &str, mut bytes: Vec<u8>) -> io::Result<()> {
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let temporary = Path::new(name).with_extension("tmp");
        write_file(&*self.context.disk, &temporary, &bytes)?;
        self.context.disk.rename(&temporary, Path::new(name))
    }
}
