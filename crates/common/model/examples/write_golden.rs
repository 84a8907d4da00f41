//! Writes the golden records as batches of this crate, one file for each codec.
//! `tests/golden/generate_batches.py --verify` checks them.

#[path = "../tests/model/fixture.rs"]
mod fixture;

use std::path::PathBuf;

use quipu_model::batch::Compression;

#[expect(
    clippy::disallowed_methods,
    reason = "this tool writes real files for another program"
)]
fn main() -> std::io::Result<()> {
    let Some(directory) = std::env::args_os().nth(1).map(PathBuf::from) else {
        return Err(std::io::Error::other("usage: write_golden DIRECTORY"));
    };
    std::fs::create_dir_all(&directory)?;
    for codec in Compression::ALL {
        let batch = fixture::Fixture::load().build(codec);
        std::fs::write(directory.join(format!("{codec}.batch")), batch.bytes())?;
    }
    Ok(())
}
