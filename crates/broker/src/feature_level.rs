//! Lets an operator hold the feature level, so that an upgrade stays reversible.
//!
//! A node with a hold registers like a node of an older release. The cluster then starts nothing
//! that this release could not read.

use std::{env, ffi::OsStr};

use quipu_metadata::{FEATURE_LEVEL, MetadataImage};

/// The hold is no option and no key of the configuration file. An older release would refuse to
/// start with those, but it ignores a variable.
const VARIABLE: &str = "QUIPU_HOLD_FEATURE_LEVEL";
/// The level of release 0.2.
const MIN_HELD_LEVEL: u32 = 3;

/// Returns the level that this process registers.
///
/// # Errors
/// Returns an error if the variable names no level.
pub(crate) fn of_process() -> Result<u32, String> {
    let Some(text) = env::var_os(VARIABLE).filter(|it| !it.is_empty()) else {
        return Ok(FEATURE_LEVEL);
    };
    // A hold for a later upgrade can be higher than the level of this release.
    let level = parse(&text)?.min(FEATURE_LEVEL);
    if level < FEATURE_LEVEL {
        tracing::info!("{VARIABLE} holds the feature level at {level} of {FEATURE_LEVEL}");
    }
    Ok(level)
}

fn parse(text: &OsStr) -> Result<u32, String> {
    let level = text.to_str().and_then(|it| it.trim().parse().ok());
    level.filter(|it| *it >= MIN_HELD_LEVEL).ok_or_else(|| {
        format!(
            "{VARIABLE} is {text:?}: use the feature level of the previous release, which is 10 for 0.4, 8 for 0.3 and 3 for 0.2"
        )
    })
}

/// Returns a line for the status of the cluster until the upgrade is finalized.
pub(crate) fn note(image: &MetadataImage) -> Option<String> {
    let level = image.nodes.values().map(|it| it.feature_level).min()?;
    let lowest = image.nodes.iter().filter(|it| it.1.feature_level == level);
    let mut nodes: Vec<_> = lowest.map(|it| *it.0).collect();
    nodes.sort_unstable();
    let nodes: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    (level < FEATURE_LEVEL).then(|| {
        format!(
            "the feature level is {level} of {FEATURE_LEVEL}: to finalize the upgrade, run node(s) {} with this release and without {VARIABLE}",
            nodes.join(", ")
        )
    })
}
