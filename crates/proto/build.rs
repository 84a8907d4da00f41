//! Compiles the proto files with protox, so that the build does not need protoc.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

#[allow(
    clippy::disallowed_methods,
    reason = "a build script writes its output"
)]
fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    println!("cargo:rerun-if-changed={}", root.display());
    let files = protox::compile(
        [
            "quipu/v1/quipu.proto",
            "quipu/v1/access.proto",
            "quipu/v1/groups.proto",
            "quipu/v1/health.proto",
            "quipu/v1/monitor.proto",
            "quipu/v1/queues.proto",
            "quipu/v1/transactions.proto",
            "quipu/internal/v1/metadata.proto",
            "quipu/peer/v1/controller.proto",
            "quipu/peer/v1/health.proto",
            "quipu/peer/v1/lag.proto",
            "quipu/peer/v1/peer.proto",
            "quipu/peer/v1/queues.proto",
            "quipu/peer/v1/transactions.proto",
        ],
        [&root],
    )?;
    let descriptor = PathBuf::from(env::var("OUT_DIR")?).join("quipu_descriptor.bin");
    fs::write(descriptor, files.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(files)?;
    Ok(())
}
