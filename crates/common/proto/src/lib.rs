//! Code generated from the files in `proto/`, and the path that its unary methods share.
//!
//! The code is committed, so that a build needs neither `proto/` nor a Protobuf compiler.
//! `tests/generated.rs` checks and rewrites it.
//!
//! The default feature `server` adds the traits and servers of the services, and the modules `peer`
//! and `internal`. A client needs none of them.
#![forbid(unsafe_code)]
#![allow(
    missing_debug_implementations,
    reason = "generated clients and servers"
)]

#[cfg(feature = "server")]
mod unary;

/// The public API.
pub mod v1 {
    #![allow(clippy::all, clippy::disallowed_methods, reason = "generated code")]
    include!("generated/quipu.v1.rs");
}

/// The protocol between brokers.
#[cfg(feature = "server")]
pub mod peer {
    /// Version 1.
    pub mod v1 {
        #![allow(clippy::all, clippy::disallowed_methods, reason = "generated code")]
        include!("generated/quipu.peer.v1.rs");
    }
}

/// The records of the internal topic `__cluster_metadata`.
#[cfg(feature = "server")]
pub mod internal {
    /// Version 1. These messages are stored on disk.
    pub mod v1 {
        #![allow(clippy::all, reason = "generated code")]
        include!("generated/quipu.internal.v1.rs");
    }
}

/// The descriptors of all packages, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/quipu_descriptor.bin");

impl v1::MirrorStatus {
    /// The problem of a status that lacks topics which the client may not describe.
    pub const HIDDEN_TOPICS: &str = "some topics are hidden from this user: it needs Describe on all topics of the mirror, or Alter on the cluster";

    /// Returns whether `topics` lacks some that the client may not describe.
    pub fn has_hidden_topics(&self) -> bool {
        self.problems.iter().any(|it| it == Self::HIDDEN_TOPICS)
    }
}
