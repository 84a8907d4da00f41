//! The interface through which a node reaches the sources of its mirrors.

pub use quipu_bucket::{AwsCredential, AwsIdentity};
pub use quipu_mirror::source::*;
pub use quipu_proto::v1::{MirrorAccess, MirrorSecrets, MirrorSource};
