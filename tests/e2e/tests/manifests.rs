//! Reads the manifests of the workspace, and tests what they switch on and off.

use std::{
    fs,
    path::{Path, PathBuf},
};

use quipu_tests::repository;
use toml::{Table, Value};

/// A package of the workspace.
pub(crate) struct Member {
    directory: PathBuf,
    manifest: Table,
}

impl Member {
    pub(crate) fn name(&self) -> &str {
        self.manifest["package"]["name"].as_str().unwrap()
    }

    /// Returns whether the package is below a directory of the repository.
    pub(crate) fn lies_in(&self, directory: &str) -> bool {
        self.directory.starts_with(repository().join(directory))
    }

    /// Returns the names in a table such as `dependencies`, for all platforms.
    pub(crate) fn dependencies(&self, kind: &str) -> Vec<&str> {
        let platforms = self.manifest.get("target").and_then(Value::as_table);
        let platforms = platforms.into_iter().flat_map(Table::values);
        let tables = platforms.filter_map(|platform| platform.get(kind));
        tables
            .chain(self.manifest.get(kind))
            .flat_map(|table| table.as_table().unwrap())
            .map(|(name, entry)| {
                entry
                    .get("package")
                    .map_or(&**name, |it| it.as_str().unwrap())
            })
            .collect()
    }

    /// Returns whether the library or a binary has `key = false`.
    fn switches_off(&self, key: &str) -> bool {
        let binaries = self.manifest.get("bin").and_then(Value::as_array);
        let mut targets = binaries
            .into_iter()
            .flatten()
            .chain(self.manifest.get("lib"));
        targets.any(|target| target.get(key) == Some(&Value::Boolean(false)))
    }
}

pub(crate) fn read_toml(path: &Path) -> Table {
    fs::read_to_string(path).unwrap().parse().unwrap()
}

pub(crate) fn members() -> Vec<Member> {
    let root = read_toml(&repository().join("Cargo.toml"));
    let patterns = root["workspace"]["members"].as_array().unwrap().iter();
    let directories = patterns.map(|it| it.as_str().unwrap()).flat_map(|pattern| {
        match pattern.strip_suffix("/*") {
            Some(parent) => entries(&repository().join(parent)),
            None => vec![repository().join(pattern)],
        }
    });
    let member = |directory: PathBuf| Member {
        manifest: read_toml(&directory.join("Cargo.toml")),
        directory,
    };
    directories.filter(|it| it.is_dir()).map(member).collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn rust_files(path: PathBuf) -> Vec<PathBuf> {
    if path.is_dir() {
        return entries(&path).into_iter().flat_map(rust_files).collect();
    }
    let is_rust = path.extension().is_some_and(|it| it == "rs");
    Vec::from_iter(is_rust.then_some(path))
}

fn has_unit_test(source: &str) -> bool {
    source.contains("#[test]") || source.contains("#[tokio::test")
}

/// Rustdoc compiles each code block that is not marked as `text`.
fn has_doctest(source: &str) -> bool {
    let lines = source.lines().map(str::trim_start);
    let docs = lines.filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
    let fences = docs.filter_map(|line| line.trim().strip_prefix("```"));
    fences.step_by(2).any(|language| language != "text")
}

/// `test = false` and `doctest = false` save a build, but cargo would ignore a new test silently.
#[test]
fn targets_with_tests_run_them() {
    let mut ignored = Vec::new();
    for member in members() {
        for file in rust_files(member.directory.join("src")) {
            let source = fs::read_to_string(&file).unwrap();
            let kinds = [
                ("test", has_unit_test(&source)),
                ("doctest", has_doctest(&source)),
            ];
            for (key, exists) in kinds {
                if exists && member.switches_off(key) {
                    ignored.push(format!("`{key} = false` for {}", file.display()));
                }
            }
        }
    }
    assert!(ignored.is_empty(), "remove from Cargo.toml: {ignored:#?}");
}

/// In a build of the workspace, other crates switch these features on for the client too.
#[test]
fn client_selects_no_server_code() {
    let client = read_toml(&repository().join("crates/client/Cargo.toml"));
    let client = &client["dependencies"];
    for name in ["quipu-proto", "tonic"] {
        let defaults = client[name].get("default-features");
        assert_eq!(defaults, Some(&Value::Boolean(false)), "{name}");
    }
    assert_eq!(client["quipu-proto"].get("features"), None);
    assert_eq!(
        client["tonic"]["features"],
        Value::from(vec!["channel", "codegen"])
    );
}

/// Cargo combines a pre-release with any later release of its parts, unless a manifest pins them.
#[test]
fn pre_releases_are_pinned_for_users_of_the_test_cluster() {
    let lock = read_toml(&repository().join("Cargo.lock"));
    let root = read_toml(&repository().join("Cargo.toml"));
    let members = members();
    let pinning = ["quipu-testing", "quipu-replication"];
    let pinning = members.iter().filter(|it| pinning.contains(&it.name()));
    let declared: Vec<_> = pinning
        .flat_map(|it| it.dependencies("dependencies"))
        .collect();
    for package in lock["package"].as_array().unwrap() {
        let [name, version] = ["name", "version"].map(|key| package[key].as_str().unwrap());
        if version.split('+').next().unwrap().contains('-') {
            assert!(declared.contains(&name), "pin {name} in quipu-testing");
            let entry = &root["workspace"]["dependencies"][name];
            let required = entry.get("version").unwrap_or(entry).as_str();
            assert_eq!(required, Some(&*format!("={version}")), "{name}");
        }
    }
}
