//! The stored form of share group members.

use std::{sync::Arc, time::Duration};

use super::milliseconds;
use crate::{
    group::spec::MemberSpec,
    proto::{self, MemberValue},
};

/// The stored state of a member. Its partitions are not stored, because they follow from the
/// members and the topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredShareMember {
    pub spec: MemberSpec,
}

impl From<&StoredShareMember> for MemberValue {
    fn from(member: &StoredShareMember) -> Self {
        let spec = &member.spec;
        Self {
            client_id: spec.client.to_string(),
            rack: spec.rack.to_string(),
            topics: spec.topics.iter().map(ToString::to_string).collect(),
            session_timeout_ms: milliseconds(spec.session_timeout),
            share: Some(proto::ShareMember {
                client_host: spec.client_host.to_string(),
            }),
            ..Self::default()
        }
    }
}

impl StoredShareMember {
    /// Converts a stored value that contains a share group member.
    pub fn new(value: MemberValue, share: proto::ShareMember) -> Self {
        let spec = MemberSpec {
            client: value.client_id.into(),
            client_host: share.client_host.into(),
            rack: value.rack.into(),
            topics: Arc::new(value.topics.into_iter().map(Into::into).collect()),
            session_timeout: Duration::from_millis(value.session_timeout_ms.into()),
            ..MemberSpec::for_heartbeats()
        };
        Self { spec }
    }
}
