//! The stored form of classic group members.

use std::time::Duration;

use bytes::Bytes;

use super::milliseconds;
use crate::proto::{self, MemberValue};

/// The stored state of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredClassicMember {
    pub instance: Option<Box<str>>,
    pub client: Box<str>,
    pub client_host: Box<str>,
    pub session_timeout: Duration,
    pub rebalance_timeout: Duration,
    /// The member's metadata for the group's protocol.
    pub metadata: Bytes,
    pub assignment: Bytes,
}

impl From<&StoredClassicMember> for MemberValue {
    fn from(member: &StoredClassicMember) -> Self {
        Self {
            instance_id: member.instance.as_deref().unwrap_or_default().to_owned(),
            client_id: member.client.to_string(),
            session_timeout_ms: milliseconds(member.session_timeout),
            rebalance_timeout_ms: milliseconds(member.rebalance_timeout),
            classic: Some(proto::ClassicMember {
                client_host: member.client_host.to_string(),
                metadata: member.metadata.clone(),
                assignment: member.assignment.clone(),
            }),
            ..Self::default()
        }
    }
}

impl StoredClassicMember {
    /// Converts a stored value that contains a classic member.
    pub fn new(value: MemberValue, classic: proto::ClassicMember) -> Self {
        let instance = value.instance_id;
        Self {
            instance: (!instance.is_empty()).then(|| instance.into()),
            client: value.client_id.into(),
            client_host: classic.client_host.into(),
            session_timeout: Duration::from_millis(value.session_timeout_ms.into()),
            rebalance_timeout: Duration::from_millis(value.rebalance_timeout_ms.into()),
            metadata: classic.metadata,
            assignment: classic.assignment,
        }
    }
}
