//! Reads and writes certificates, keys, passwords and schemas.
#![allow(clippy::disallowed_methods, reason = "the user's own files")]

mod encoding;

use std::{
    fs::{self, File, Permissions},
    io::{self, Read, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Context, Result, ensure};
use quipu_client::SecretString;
use quipu_model::text;
use tempfile::NamedTempFile;

pub use self::encoding::{Encoding, decode_if_marked};

const MAX_FILE_BYTES: u64 = 16 << 20;
const MAX_PASSWORD_BYTES: usize = 1024;

/// The users that may read a file.
#[derive(Clone, Copy, Debug)]
pub enum Readers {
    Owner = 0o600,
    All = 0o644,
}

/// Reads a text file of at most 16 MiB, in UTF-8 or UTF-16.
pub fn read(path: &Path) -> Result<String> {
    text::decode(&read_bytes(path)?).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns whether a path is `-`, which stands for standard input or output.
pub fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Reads a file of at most 16 MiB, or standard input.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>> {
    let cannot_read = || format!("cannot read {}", path.display());
    let mut bytes = Vec::new();
    let opened: io::Result<Box<dyn Read>> = match is_standard_stream(path) {
        true => Ok(Box::new(io::stdin())),
        false => File::open(path).map(|it| Box::new(it) as _),
    };
    opened
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .with_context(cannot_read)?;
    ensure!(
        bytes.len() as u64 <= MAX_FILE_BYTES,
        "{} is larger than 16 MiB: check the path",
        path.display()
    );
    Ok(bytes)
}

/// Reads a password. A line break at the end of the file is not part of it.
pub fn read_password(path: &Path) -> Result<SecretString> {
    let text = read(path)?;
    let password = text.trim_end_matches(['\r', '\n']);
    ensure!(
        (1..=MAX_PASSWORD_BYTES).contains(&password.len()) && !password.contains('\n'),
        "{} does not contain a password: write one line of 1 to {MAX_PASSWORD_BYTES} bytes",
        path.display()
    );
    Ok(password.into())
}

/// Creates or replaces a file atomically, so that a running node never reads a part of it.
pub fn replace(path: &Path, text: &str, readers: Readers) -> Result<()> {
    write(path, text, readers, |file| Ok(file.persist(path)?))
}

/// Creates a file atomically. Fails if the file exists.
pub fn create(path: &Path, text: &str, readers: Readers) -> Result<()> {
    write(
        path,
        text,
        readers,
        |file| Ok(file.persist_noclobber(path)?),
    )
}

/// Locks an existing file until the result is dropped.
pub fn lock(path: &Path) -> Result<File> {
    File::open(path)
        .and_then(|file| file.lock().map(|()| file))
        .with_context(|| format!("cannot lock {}", path.display()))
}

fn write(
    path: &Path,
    text: &str,
    readers: Readers,
    rename: impl FnOnce(NamedTempFile) -> io::Result<File>,
) -> Result<()> {
    ensure!(
        !is_standard_stream(path),
        "standard output cannot replace a file that is read again: name a file instead of -"
    );
    let attempt = || {
        let mut dir = std::path::absolute(path)?;
        dir.pop();
        fs::create_dir_all(&dir)?;
        let mut file = NamedTempFile::new_in(&dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file()
            .set_permissions(Permissions::from_mode(readers as u32))?;
        file.as_file().sync_all()?;
        rename(file)?;
        File::open(dir)?.sync_all()
    };
    attempt().with_context(|| format!("cannot write {}", path.display()))
}
