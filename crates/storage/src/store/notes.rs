//! Small text files that the owner of a store keeps in its data directory.

use std::{io, path::Path};

use super::{Store, ballast};
use crate::io::{read_file, replace_file};

impl Store {
    /// Returns the text of a note, or `None` if it was never written. Blocks.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or is not UTF-8.
    pub fn read_note(&self, name: &str) -> io::Result<Option<String>> {
        match read_file(&*self.context.disk, Path::new(name)) {
            Ok(bytes) => String::from_utf8(bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces a note atomically and durably. No file of the store may have its name. Blocks.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_note(&self, name: &str, text: &str) -> io::Result<()> {
        replace_file(&*self.context.disk, Path::new(name), text.as_bytes())
    }

    /// Like [`Self::write_note`], but takes the space that the store has reserved if the disk is
    /// full.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_vital_note(&self, name: &str, text: &str) -> io::Result<()> {
        ballast::lend(&*self.context.disk, || self.write_note(name, text))
    }
}
