//! Lets an operator hold the feature level, so that an upgrade stays reversible.
//!
//! A node with a hold registers like a node of the previous release. The cluster then starts
//! nothing that this release could not read.

mod floor;

use std::{env, ffi::OsStr};

use quipu_metadata::{FEATURE_LEVEL, FLOOR_LEVEL, FLOOR_RELEASE, MetadataImage};

pub(crate) use self::floor::Floor;

/// The hold is no option and no key of the configuration file. An older release would refuse to
/// start with those, but it ignores a variable.
pub(crate) const VARIABLE: &str = "QUIPU_HOLD_FEATURE_LEVEL";

/// Returns the level that this process registers.
///
/// # Errors
/// Returns an error if the variable names no level from the floor on.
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
    level.filter(|it| *it >= FLOOR_LEVEL).ok_or_else(|| {
        format!(
            "{VARIABLE} is {text:?}: use {FLOOR_LEVEL}, the feature level of release {FLOOR_RELEASE}; from a lower level, upgrade with all nodes stopped and without the variable"
        )
    })
}

/// Returns a line for the status of the cluster until the upgrade is finalized.
pub(crate) fn note(image: &MetadataImage) -> Option<String> {
    let level = image.nodes.values().map(|it| it.level()).min()?;
    let lowest = image.nodes.iter().filter(|(_, it)| it.level() == level);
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
