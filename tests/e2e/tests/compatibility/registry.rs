//! The paths and methods of the schema registry.

use std::{collections::BTreeSet, fs};

use anyhow::Result;
use quipu_tests::{Launch, compatibility::Snapshot, repository, scratch};

use crate::schemas::rest::Rest;

/// Turns a slice pattern such as `"ids", number` into the path `/ids/*`.
fn path_of(pattern: &str) -> Option<String> {
    let segments = pattern.split(',').map(str::trim);
    let segments = segments.filter(|it| !it.is_empty()).map(|segment| {
        let word = segment.trim_matches('"');
        let is_word = !word.is_empty() && word.chars().all(|it| it.is_alphanumeric() || it == '_');
        is_word.then(|| format!("/{}", if word == segment { "*" } else { word }))
    });
    segments.collect()
}

/// Returns all strings that may be paths. The registry has no list of them: it matches slices of
/// segments, and passes the rest of some on to another match.
fn candidates() -> Result<BTreeSet<String>> {
    let file = repository().join("crates/protocols/schema-api/src/routes.rs");
    let source = fs::read_to_string(file)?;
    let patterns = source
        .split('[')
        .filter_map(|it| Some(it.split_once(']')?.0));
    let ends: Vec<_> = patterns.clone().filter_map(path_of).collect();
    let starts = patterns.filter_map(|it| path_of(it.strip_suffix("rest @ ..")?));
    let mut paths = BTreeSet::from(["/".to_owned()]);
    for start in starts.chain([String::new()]) {
        paths.extend(ends.iter().map(|end| format!("{start}{end}")));
    }
    paths.remove("");
    Ok(paths)
}

#[test]
fn routes_of_the_registry_only_grow() -> Result<()> {
    let snapshot = Snapshot::read("registry.txt")?;
    let (dir, rest) = (scratch()?, Rest::new());
    let _broker = rest.serve(Launch::dev(&dir.path().join("data"))).start()?;
    let mut paths = candidates()?;
    let recorded = snapshot.lines().iter().filter_map(|it| it.split_once(' '));
    paths.extend(recorded.map(|(path, _)| path.to_owned()));
    let mut lines = BTreeSet::new();
    for path in paths {
        for method in ["DELETE", "GET", "POST", "PUT"] {
            let answer = rest.send(&format!("{method} {}", path.replace('*', "1")), "")?;
            // A missing subject or schema has a code of five digits.
            if !matches!(answer["error_code"].as_u64(), Some(404 | 405)) {
                lines.insert(format!("{path} {method}"));
            }
        }
    }
    snapshot.check(&lines)
}
