//! The floor: the lowest feature level with which this release works.
//!
//! Nothing checks a level up to the floor. A cluster that is below it upgrades with all nodes
//! stopped, so a node that is still registered below it does not run.

/// The feature level of the previous release. Each release raises it.
pub const FLOOR_LEVEL: u32 = 12;
/// The release that has [`FLOOR_LEVEL`].
pub const FLOOR_RELEASE: &str = "0.6";
/// This release, for advice that a node of another release can print.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
