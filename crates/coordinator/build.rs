//! Compiles the proto files of the stored records with protox, so that the build does not need
//! protoc.

use std::{env, error::Error, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    let files = [
        "quipu/internal/v1/groups.proto",
        "quipu/internal/v1/transactions.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(protox::compile(files, [&root])?)?;
    Ok(())
}
