//! Tests that the crates depend on each other only as `docs/architecture.md` allows, and that some
//! crates avoid certain libraries.

use std::collections::{BTreeMap, BTreeSet};

use quipu_tests::repository;
use toml::Value;

use crate::manifests::{Member, members, read_toml};

const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 46] = [
    ("quipu-features", &[]),
    ("quipu-model", &[]),
    ("quipu-proto", &[]),
    ("quipu-io", &["quipu-model"]),
    ("quipu-remote", &["quipu-model"]),
    ("quipu-runtime", &["quipu-io", "quipu-model"]),
    (
        "quipu-bucket",
        &["quipu-remote", "quipu-proto", "quipu-model"],
    ),
    (
        "quipu-storage",
        &["quipu-io", "quipu-remote", "quipu-model"],
    ),
    (
        "quipu-replication",
        &[
            "quipu-runtime",
            "quipu-storage",
            "quipu-remote",
            "quipu-model",
        ],
    ),
    ("quipu-coordinator", &["quipu-model"]),
    ("quipu-auth", &["quipu-model"]),
    (
        "quipu-transport",
        &[
            "quipu-runtime",
            "quipu-auth",
            "quipu-replication",
            "quipu-storage",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    ("quipu-client", &["quipu-proto", "quipu-model"]),
    ("quipu-decode", &["quipu-schema", "quipu-model"]),
    ("quipu-registry", &["quipu-proto"]),
    (
        "quipu-resolver",
        &[
            "quipu-registry",
            "quipu-proto",
            "quipu-schema",
            "quipu-decode",
            "quipu-model",
        ],
    ),
    ("quipu-notation", &["quipu-client", "quipu-model"]),
    (
        "quipu-console",
        &[
            "quipu-notation",
            "quipu-decode",
            "quipu-client",
            "quipu-resolver",
            "quipu-model",
        ],
    ),
    (
        "quipu-options",
        &[
            "quipu-notation",
            "quipu-client",
            "quipu-decode",
            "quipu-resolver",
            "quipu-model",
        ],
    ),
    ("quipu-columnar", &["quipu-decode", "quipu-model"]),
    (
        "quipu-export",
        &[
            "quipu-features",
            "quipu-proto",
            "quipu-bucket",
            "quipu-remote",
            "quipu-columnar",
            "quipu-resolver",
            "quipu-options",
            "quipu-client",
            "quipu-model",
        ],
    ),
    ("quipu-architectures", &[]),
    (
        "quipu-testing",
        &[
            "quipu-broker",
            "quipu-grpc",
            "quipu-testing-light",
            "quipu-model",
        ],
    ),
    ("quipu-testing-light", &["quipu-client"]),
    (
        "quipu-metadata",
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
        "quipu-node",
        &[
            "quipu-runtime",
            "quipu-metadata",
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
        "quipu-plain",
        &[
            "quipu-node",
            "quipu-metadata",
            "quipu-replication",
            "quipu-storage",
            "quipu-coordinator",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu-queues",
        &[
            "quipu-runtime",
            "quipu-node",
            "quipu-metadata",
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
        "quipu-exchanges",
        &[
            "quipu-queues",
            "quipu-replication",
            "quipu-node",
            "quipu-metadata",
            "quipu-coordinator",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu-keys",
        &[
            "quipu-keyspace",
            "quipu-storage",
            "quipu-node",
            "quipu-metadata",
            "quipu-replication",
            "quipu-coordinator",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu-streams",
        &[
            "quipu-keys",
            "quipu-storage",
            "quipu-node",
            "quipu-metadata",
            "quipu-replication",
            "quipu-coordinator",
            "quipu-proto",
            "quipu-model",
        ],
    ),
    (
        "quipu-mirror",
        &[
            "quipu-coordinator",
            "quipu-metadata",
            "quipu-model",
            "quipu-node",
            "quipu-proto",
            "quipu-queues",
            "quipu-replication",
            "quipu-runtime",
        ],
    ),
    ("quipu-schema", &[]),
    (
        "quipu-schemas",
        &[
            "quipu-coordinator",
            "quipu-metadata",
            "quipu-model",
            "quipu-node",
            "quipu-proto",
            "quipu-replication",
            "quipu-schema",
            "quipu-storage",
        ],
    ),
    (
        "quipu-keyspace",
        &["quipu-coordinator", "quipu-proto", "quipu-scripts"],
    ),
    ("quipu-scripts", &[]),
    (
        "quipu-schema-api",
        &["quipu-broker", "quipu-proto", "quipu-transport"],
    ),
    (
        "quipu-backup",
        &[
            "quipu-bucket",
            "quipu-coordinator",
            "quipu-metadata",
            "quipu-model",
            "quipu-node",
            "quipu-proto",
            "quipu-remote",
            "quipu-replication",
            "quipu-runtime",
            "quipu-storage",
        ],
    ),
    (
        "quipu-health",
        &[
            "quipu-backup",
            "quipu-coordinator",
            "quipu-exchanges",
            "quipu-metadata",
            "quipu-model",
            "quipu-node",
            "quipu-proto",
            "quipu-queues",
            "quipu-replication",
            "quipu-runtime",
            "quipu-storage",
            "quipu-streams",
            "quipu-transport",
        ],
    ),
    ("quipu-amqp", &["quipu-broker", "quipu-transport"]),
    ("quipu-resp", &["quipu-broker", "quipu-transport"]),
    (
        "quipu-broker",
        &[
            "quipu-health",
            "quipu-backup",
            "quipu-keys",
            "quipu-mirror",
            "quipu-plain",
            "quipu-registry",
            "quipu-schemas",
            "quipu-runtime",
            "quipu-bucket",
            "quipu-exchanges",
            "quipu-streams",
            "quipu-remote",
            "quipu-queues",
            "quipu-node",
            "quipu-metadata",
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
        &[
            "quipu-auth",
            "quipu-broker",
            "quipu-transport",
            "quipu-model",
        ],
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
            "quipu-features",
            "quipu-schema",
            "quipu-schema-api",
            "quipu-broker",
            "quipu-grpc",
            "quipu-kafka",
            "quipu-sqs",
            "quipu-amqp",
            "quipu-resp",
            "quipu-auth",
            "quipu-client",
            "quipu-console",
            "quipu-notation",
            "quipu-decode",
            "quipu-registry",
            "quipu-resolver",
            "quipu-options",
            "quipu-metadata",
            "quipu-storage",
            "quipu-model",
        ],
    ),
];

/// Crates that only test others. No crate may depend on them.
const TEST_CRATES: [&str; 8] = [
    "quipu-builds",
    "quipu-tests",
    "quipu-benches",
    "quipu-fuzz",
    "quipu-sim",
    "quipu-chaos",
    "quipu-outbox",
    "quipu-guides",
];

/// The libraries that a crate must not use, not even through other dependencies.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 8] = [
    ("quipu", &["arrow-array", "parquet"]),
    ("quipu-remote", &["tokio", "tonic", "prost", "object_store"]),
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

#[test]
fn crate_dependencies_match_architecture() {
    let allowed_dependencies = BTreeMap::from(ALLOWED_DEPENDENCIES);
    let mut wrong = Vec::new();
    for member in members() {
        let name = member.name();
        if TEST_CRATES.contains(&name) {
            continue;
        }
        let Some(allowed) = allowed_dependencies.get(name) else {
            wrong.push(format!("{name} is not in the diagram"));
            continue;
        };
        // Dependencies of tests are not restricted.
        let kinds = ["dependencies", "build-dependencies"];
        for target in kinds.map(|kind| member.dependencies(kind)).concat() {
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
    let graph = Graph::read();
    // The search follows our crates and those of others, here through the client and tonic.
    assert!(graph.reachable("quipu-options").contains("h2"));
    for (name, banned) in FORBIDDEN_DEPENDENCIES {
        let reachable = graph.reachable(name);
        for library in banned {
            assert!(!reachable.contains(library), "{name} depends on {library}");
        }
    }
}

#[test]
fn only_programs_and_tools_use_tools() {
    let graph = Graph::read();
    let is_tool = |it: &&Member| it.lies_in("crates/tools");
    let tools: BTreeSet<_> = graph
        .members
        .iter()
        .filter(is_tool)
        .map(Member::name)
        .collect();
    assert!(tools.contains("quipu-decode"));
    for member in graph.members.iter().filter(|it| it.lies_in("crates")) {
        let name = member.name();
        if tools.contains(name) || ["quipu", "quipu-export"].contains(&name) {
            continue;
        }
        let reachable = graph.reachable(name);
        let used: Vec<_> = reachable.intersection(&tools).collect();
        assert!(used.is_empty(), "{name} depends on the tools {used:?}");
    }
}

/// The packages of `Cargo.lock`.
struct Graph {
    packages: Vec<Value>,
    members: Vec<Member>,
}

impl Graph {
    fn read() -> Self {
        let lock = read_toml(&repository().join("Cargo.lock"));
        Self {
            packages: lock["package"].as_array().unwrap().clone(),
            members: members(),
        }
    }

    /// Finds the package `NAME`, or `NAME VERSION` if the lock file has several versions.
    fn package(&self, reference: &str) -> &Value {
        let matches = |package: &&Value| {
            let mut parts = reference.split(' ').zip(["name", "version"]);
            parts.all(|(part, key)| package[key].as_str() == Some(part))
        };
        self.packages.iter().find(matches).expect(reference)
    }

    /// Returns the dependencies of a package. For our crates, the lock file also lists those of
    /// tests and build scripts, which are not linked.
    fn linked(&self, reference: &str) -> Vec<&str> {
        let member = self.members.iter().find(|it| it.name() == name(reference));
        let declared = member.map(|member| member.dependencies("dependencies"));
        let locked = self.package(reference).get("dependencies");
        let locked = locked.into_iter().flat_map(|it| it.as_array().unwrap());
        locked
            .map(|dependency| dependency.as_str().unwrap())
            .filter(|it| {
                declared
                    .as_ref()
                    .is_none_or(|names| names.contains(&name(it)))
            })
            .collect()
    }

    /// Returns the names of all direct and indirect dependencies of a package.
    fn reachable(&self, root: &str) -> BTreeSet<&str> {
        let mut seen = BTreeSet::new();
        let mut open = self.linked(root);
        while let Some(reference) = open.pop() {
            if seen.insert(reference) {
                open.extend(self.linked(reference));
            }
        }
        seen.into_iter().map(name).collect()
    }
}

fn name(reference: &str) -> &str {
    reference.split(' ').next().unwrap()
}
