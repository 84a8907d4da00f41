//! Tests that the usual commands select the same features, so that none compiles a crate again.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

/// The sets of features of each package. A package has two if a macro and a program use it.
type Features = BTreeMap<String, BTreeSet<String>>;

fn features(selection: &str) -> Features {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix=none", "--format={p}|{f}|"])
        .args(selection.split(' '))
        .output()
        .expect("cargo runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let mut found = Features::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let [package, features, _] = line.split('|').collect::<Vec<_>>()[..] {
            let sets = found.entry(package.to_owned()).or_default();
            sets.insert(features.to_owned());
        }
    }
    assert!(found.len() > 100, "cargo lists the dependencies");
    found
}

/// Describes the packages of the first build that the second one needs with other features.
fn repeated(first: &str, second: &str) -> Vec<String> {
    let built = features(first);
    let describe = |(package, needed): (String, BTreeSet<String>)| {
        let built = built.get(&package).filter(|it| !needed.is_subset(it))?;
        Some(format!("{package}: {built:?}, then {needed:?}"))
    };
    features(second).into_iter().filter_map(describe).collect()
}

#[test]
fn the_exporter_reuses_the_crates_of_the_broker() {
    let repeated = repeated("-e no-dev -p quipu", "-e no-dev -p quipu-export");
    assert!(
        repeated.is_empty(),
        "add the differing features to crates/common/features/Cargo.toml: {repeated:#?}"
    );
}

#[test]
fn the_tests_of_one_crate_reuse_the_crates_of_all_tests() {
    let repeated = repeated("--workspace", "-p quipu-builds");
    assert!(
        repeated.is_empty(),
        "add the differing features to tests/builds/Cargo.toml: {repeated:#?}"
    );
}
