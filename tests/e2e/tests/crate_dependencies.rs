//! Tests that the crates depend on each other only as `docs/architecture.md` allows, and that some
//! crates avoid certain libraries.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 19] = [
    // Replaces a dependency of openraft.
    ("base2histogram", &[]),
    ("quipu-model", &[]),
    ("quipu-proto", &[]),
    ("quipu-storage", &["quipu-model"]),
    ("quipu-replication", &["quipu-storage", "quipu-model"]),
    ("quipu-coordinator", &["quipu-model"]),
    ("quipu-auth", &["quipu-model"]),
    (
        "quipu-transport",
        &[
            "quipu-auth",
            "quipu-replication",
            "quipu-storage",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    ("quipu-client", &["quipu-proto", "quipu-model"]),
    ("quipu-console", &["quipu-client", "quipu-model"]),
    ("quipu-options", &["quipu-client", "quipu-model"]),
    ("quipu-columnar", &["quipu-model"]),
    (
        "quipu-export",
        &[
            "quipu-columnar",
            "quipu-options",
            "quipu-client",
            "quipu-model",
        ],
    ),
    ("quipu-architectures", &[]),
    (
        "quipu-broker",
        &[
            "quipu-auth",
            "quipu-replication",
            "quipu-storage",
            "quipu-coordinator",
            "quipu-transport",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu-sqs",
        &["quipu-broker", "quipu-transport", "quipu-model"],
    ),
    (
        "quipu-kafka",
        &["quipu-broker", "quipu-transport", "quipu-model"],
    ),
    (
        "quipu-grpc",
        &[
            "quipu-broker",
            "quipu-transport",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu",
        &[
            "quipu-broker",
            "quipu-grpc",
            "quipu-kafka",
            "quipu-sqs",
            "quipu-auth",
            "quipu-client",
            "quipu-console",
            "quipu-options",
            "quipu-storage",
            "quipu-model",
        ],
    ),
];

/// Crates that only test others. No crate may depend on them.
const TEST_CRATES: [&str; 6] = [
    "quipu-tests",
    "quipu-benches",
    "quipu-fuzz",
    "quipu-sim",
    "quipu-chaos",
    "quipu-outbox",
];

/// The libraries that a crate must not use, not even through other dependencies.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 7] = [
    ("quipu", &["arrow-array", "parquet", "object_store"]),
    ("quipu-columnar", &["tokio", "tonic", "object_store"]),
    ("quipu-auth", &["tokio", "tonic", "prost", "rustls"]),
    (
        "quipu-model",
        &["tokio", "tonic", "prost", "openraft", "rustix", "memmap2"],
    ),
    ("quipu-storage", &["tokio", "tonic", "prost", "openraft"]),
    ("quipu-replication", &["tonic", "prost"]),
    (
        "quipu-coordinator",
        &["tokio", "tonic", "openraft", "rustix", "memmap2"],
    ),
];

fn metadata(arguments: &[&str]) -> Value {
    let output = quipu_tests::cargo()
        .args(["metadata", "--format-version=1", "--locked"])
        .args(arguments)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().unwrap()
}

#[test]
fn crate_dependencies_match_architecture() {
    let allowed_dependencies = BTreeMap::from(ALLOWED_DEPENDENCIES);
    let metadata = metadata(&["--no-deps"]);
    let mut wrong = Vec::new();
    for package in list(&metadata, "packages") {
        let name = package["name"].as_str().unwrap();
        if TEST_CRATES.contains(&name) {
            continue;
        }
        let Some(allowed) = allowed_dependencies.get(name) else {
            wrong.push(format!("{name} is not in the diagram"));
            continue;
        };
        for dependency in list(package, "dependencies") {
            // Dependencies of tests are not restricted.
            if dependency["kind"] == "dev" {
                continue;
            }
            let target = dependency["name"].as_str().unwrap();
            let ours = allowed_dependencies.contains_key(target) || TEST_CRATES.contains(&target);
            if ours && !allowed.contains(&target) {
                wrong.push(format!("{name} → {target}"));
            }
        }
    }
    assert!(wrong.is_empty(), "missing from the diagram: {wrong:?}");
}

#[test]
fn lower_crates_avoid_forbidden_dependencies() {
    let metadata = metadata(&[]);
    let names: BTreeMap<&str, &str> = list(&metadata, "packages")
        .iter()
        .map(|p| (p["id"].as_str().unwrap(), p["name"].as_str().unwrap()))
        .collect();
    let edges: BTreeMap<&str, Vec<&str>> = list(&metadata["resolve"], "nodes")
        .iter()
        .map(|node| (node["id"].as_str().unwrap(), linked(node)))
        .collect();
    for (name, banned) in FORBIDDEN_DEPENDENCIES {
        let root = names.iter().find(|(_, n)| **n == name).unwrap().0;
        let mut seen = BTreeSet::new();
        let mut open = vec![*root];
        while let Some(id) = open.pop() {
            if seen.insert(id) {
                open.extend(&edges[id]);
            }
        }
        for id in seen {
            assert!(
                !banned.contains(&names[id]),
                "{name} depends on {}",
                names[id]
            );
        }
    }
}

/// Returns the dependencies that are linked into the binary, without those of tests and build
/// scripts.
fn linked(node: &Value) -> Vec<&str> {
    list(node, "deps")
        .iter()
        .filter(|dep| {
            list(dep, "dep_kinds")
                .iter()
                .any(|kind| kind["kind"].is_null())
        })
        .map(|dep| dep["pkg"].as_str().unwrap())
        .collect()
}
