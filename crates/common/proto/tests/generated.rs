//! Checks that the committed code matches the files in `proto/`. After a change to those files,
//! rewrite the code with:
//!
//! ```sh
//! QUIPU_REGENERATE=1 cargo test --workspace --test generated
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "the test reads and writes the files of this checkout"
)]

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use prost::Message;
use prost_types::FileDescriptorSet;
use tempfile::TempDir;

const COORDINATOR_RECORDS: [&str; 2] = [
    "quipu/internal/v1/groups.proto",
    "quipu/internal/v1/transactions.proto",
];

#[test]
fn code_of_the_api_is_current() {
    let mut files = Vec::new();
    for package in ["quipu/v1", "quipu/internal/v1", "quipu/peer/v1"] {
        let names = files_in(&repository().join("proto").join(package)).into_keys();
        files.extend(names.map(|name| format!("{package}/{}", name.display())));
    }
    files.retain(|it| it.ends_with(".proto") && !COORDINATOR_RECORDS.contains(&it.as_str()));
    files.sort_by_key(|it| it != "quipu/v1/quipu.proto");
    let descriptors = compile(&files);
    // The descriptors keep their comments, because clients of server reflection display them.
    let encoded = descriptors.encode_to_vec();
    let fresh = generate(descriptors);
    fs::write(fresh.path().join("quipu_descriptor.bin"), encoded).unwrap();
    assert_current("crates/common/proto/src/generated", fresh.path());
}

/// The coordinators have their own code, so that they do not depend on tonic.
#[test]
fn code_of_the_coordinator_records_is_current() {
    let fresh = generate(compile(&COORDINATOR_RECORDS));
    assert_current("crates/services/coordinator/src/generated", fresh.path());
}

/// protoc-gen-go stops at a file without this option.
#[test]
fn public_files_name_their_go_package() {
    let files = FileDescriptorSet::decode(quipu_proto::FILE_DESCRIPTOR_SET).unwrap();
    let public = files.file.iter().filter(|it| it.package() == "quipu.v1");
    for file in public {
        let package = file.options.as_ref().map(|it| it.go_package());
        assert_eq!(package, Some("quipu/v1;quipuv1"), "{}", file.name());
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn compile(files: &[impl AsRef<Path>]) -> FileDescriptorSet {
    protox::compile(files, [repository().join("proto")]).unwrap()
}

fn generate(descriptors: FileDescriptorSet) -> TempDir {
    let directory = TempDir::new().unwrap();
    tonic_prost_build::configure()
        .out_dir(directory.path())
        .bytes(".")
        .type_attribute(".quipu.internal.v1.EntryId", "#[derive(PartialOrd, Ord)]")
        .server_mod_attribute(".", r#"#[cfg(feature = "server")]"#)
        .compile_fds(descriptors)
        .unwrap();
    // docs/decisions/2026-12-25-default-build.md
    for (file, code) in files_in(directory.path()) {
        let code = String::from_utf8(code).unwrap();
        let code = code.replace("#[async_trait]", "#[trait_variant::make(Send)]");
        fs::write(directory.path().join(file), share_unary_path(&code)).unwrap();
    }
    directory
}

/// Lets each unary method of a server call `unary::serve`. The service `Log` keeps its own code,
/// because it is on the record path.
fn share_unary_path(code: &str) -> String {
    const ARM: &str = "\n                \"/quipu.";
    const ARM_END: &str = "\n                }";
    let between = |text: &str, start: &str, end: &str| {
        let rest = text.split_once(start).unwrap().1;
        rest.split_once(end).unwrap().0.trim().to_owned()
    };
    let mut arms = code.split(ARM);
    let mut shared = arms.next().unwrap().to_owned();
    for text in arms {
        shared.push_str(ARM);
        let (head, rest) = text.split_once('\n').unwrap();
        let arm = rest.split_once(ARM_END).filter(|_| head.ends_with("=> {"));
        match arm.filter(|it| it.0.contains("grpc.unary(") && !head.starts_with("v1.Log/")) {
            Some((arm, after)) => {
                let method = between(arm, "<T as ", "(");
                shared.push_str(&format!(
                    "{head}
                    let inner = Arc::clone(&self.inner);
                    crate::unary::serve!(self, req, |request| async move {{
                        <T as {method}(&inner, request).await
                    }}){ARM_END}{after}"
                ));
            }
            None => shared.push_str(text),
        }
    }
    shared
}

fn assert_current(name: &str, fresh: &Path) {
    let committed = repository().join(name);
    let expected = files_in(fresh);
    if env::var_os("QUIPU_REGENERATE").is_some() {
        fs::remove_dir_all(&committed).unwrap();
        fs::create_dir(&committed).unwrap();
        for (file, content) in &expected {
            fs::write(committed.join(file), content).unwrap();
        }
    }
    assert!(
        files_in(&committed) == expected,
        "{name} does not match proto/. Rewrite it with:\n\
         QUIPU_REGENERATE=1 cargo test --workspace --test generated"
    );
}

fn files_in(directory: &Path) -> BTreeMap<OsString, Vec<u8>> {
    fs::read_dir(directory)
        .unwrap()
        .map(Result::unwrap)
        .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
        .collect()
}
