//! A member of a classic group, and its join request.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    RequestId,
    group::names::{GroupError, MAX_NAME_BYTES, MemberId},
};

/// A protocol that a member supports, with the member's metadata for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: Box<str>,
    pub metadata: Bytes,
}

/// A `JoinGroup` request.
#[derive(Clone, Debug)]
pub struct ClassicJoin {
    /// The member id, or `None` if the member has none yet.
    pub member: Option<MemberId>,
    /// A new, unique id for a member that has none yet.
    pub new_member_id: MemberId,
    /// The instance id, which stays the same when the member restarts.
    pub instance: Option<Box<str>>,
    /// Whether a new member first receives its id and then joins again with it. This prevents a
    /// client that retries after lost responses from creating unused members.
    pub requires_known_member_id: bool,
    /// Whether the member, as the group leader, can skip computing the assignment.
    pub supports_skip_assignment: bool,
    /// The client id, for display only.
    pub client: Box<str>,
    /// The client's address, for display only.
    pub client_host: Box<str>,
    pub session_timeout: Duration,
    /// How long the group waits for this member to rejoin during a rebalance.
    pub rebalance_timeout: Duration,
    /// The type of the protocols, for example `consumer`.
    pub protocol_type: Box<str>,
    /// The supported protocols, in order of preference.
    pub protocols: Vec<Protocol>,
}

impl ClassicJoin {
    const MIN_SESSION_TIMEOUT: Duration = Duration::from_secs(1);
    /// Kafka's `group.max.session.timeout.ms`.
    const MAX_SESSION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
    const MAX_PROTOCOLS: usize = 100;
    /// Kafka stores the metadata of a whole group in one record, which may have 1 MiB by default.
    const MAX_METADATA_BYTES: usize = 1 << 20;

    /// Checks the limits of the request.
    ///
    /// # Errors
    /// Returns an error if a value is outside its limits.
    pub(super) fn check(&self) -> Result<(), GroupError> {
        let (min, max) = (Self::MIN_SESSION_TIMEOUT, Self::MAX_SESSION_TIMEOUT);
        if !(min..=max).contains(&self.session_timeout) {
            return Err(GroupError::SessionTimeout {
                given: self.session_timeout,
                min,
                max,
            });
        }
        let instance = self.instance.as_deref().unwrap_or("-");
        let names = self.protocols.iter().map(|protocol| &*protocol.name);
        for name in names.chain([instance, &self.protocol_type]) {
            if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
                return Err(GroupError::Invalid(format!(
                    "an instance id, a protocol or its type of {} bytes is out of range: use 1 to {MAX_NAME_BYTES}",
                    name.len()
                )));
            }
        }
        if self.protocols.is_empty() || self.protocols.len() > Self::MAX_PROTOCOLS {
            return Err(GroupError::InconsistentProtocol);
        }
        let metadata = self
            .protocols
            .iter()
            .map(|protocol| protocol.metadata.len());
        if metadata.max() > Some(Self::MAX_METADATA_BYTES) {
            return Err(GroupError::LimitReached {
                what: "the bytes of a member's metadata for one protocol",
                max: Self::MAX_METADATA_BYTES,
                advice: "subscribe to fewer topics",
            });
        }
        Ok(())
    }
}

/// A request of a member that has not been answered yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingRequest {
    Join(RequestId),
    Sync(RequestId),
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) instance: Option<Box<str>>,
    pub(super) client: Box<str>,
    pub(super) client_host: Box<str>,
    pub(super) session_timeout: Duration,
    pub(super) rebalance_timeout: Duration,
    pub(super) protocols: Vec<Protocol>,
    pub(super) assignment: Bytes,
    /// The time at which the member expires, unless it waits for a response.
    pub(super) expires: Duration,
    pub(super) pending_request: Option<PendingRequest>,
    /// Whether the member has requested its assignment in this generation.
    pub(super) synced: bool,
    /// Whether nothing has changed that the member's record contains, except for its id.
    pub(super) is_stored: bool,
}

impl Member {
    /// The approximate memory of a member, in bytes, without its strings and metadata.
    const OVERHEAD_BYTES: usize = 1024;

    /// Creates a member that waits for the next generation.
    pub(super) fn new(join: ClassicJoin, request_id: RequestId) -> Self {
        Self {
            instance: join.instance,
            client: join.client,
            client_host: join.client_host,
            session_timeout: join.session_timeout,
            rebalance_timeout: join.rebalance_timeout,
            protocols: join.protocols,
            assignment: Bytes::new(),
            expires: Duration::MAX,
            pending_request: Some(PendingRequest::Join(request_id)),
            synced: false,
            is_stored: false,
        }
    }

    /// Updates a member that rejoins and waits for the next generation.
    pub(super) fn update(&mut self, join: ClassicJoin, request_id: RequestId) {
        let is_stored = self.is_stored
            && self.protocols == join.protocols
            && self.client == join.client
            && self.client_host == join.client_host
            && self.session_timeout == join.session_timeout
            && self.rebalance_timeout == join.rebalance_timeout;
        *self = Self {
            is_stored,
            instance: self.instance.take(),
            assignment: std::mem::take(&mut self.assignment),
            synced: self.synced,
            ..Self::new(join, request_id)
        };
    }

    pub(super) fn renew(&mut self, now: Duration) {
        self.expires = now + self.session_timeout;
    }

    pub(super) fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|known| *known.name == *protocol)
    }

    /// Returns the member's metadata for a protocol.
    pub(super) fn metadata(&self, protocol: &str) -> Bytes {
        let mut protocols = self.protocols.iter();
        let found = protocols.find(|known| *known.name == *protocol);
        found
            .map(|known| known.metadata.clone())
            .unwrap_or_default()
    }

    /// Returns how many bytes of metadata the member may send when it rejoins, even if no memory is
    /// left. The result is at least `OVERHEAD_BYTES`, because after a failover the coordinator
    /// knows only the metadata for the chosen protocol.
    pub(super) fn rejoin_size(&self) -> usize {
        protocols_size(&self.protocols).max(Self::OVERHEAD_BYTES)
    }

    /// Returns whether the member waits for the next generation.
    pub(super) fn has_joined(&self) -> bool {
        matches!(self.pending_request, Some(PendingRequest::Join(_)))
    }

    /// Returns the approximate memory of the member, in bytes.
    pub(super) fn size(&self) -> usize {
        self.base_bytes() + protocols_size(&self.protocols) + self.assignment.len()
    }

    /// Returns an upper bound for the bytes of the member's record, without its assignment.
    pub(super) fn stored_bytes(&self) -> usize {
        self.base_bytes() + largest_metadata(&self.protocols)
    }

    /// Returns the bytes by which a join lets the records of a group grow. `known` is the member
    /// that rejoins. Small metadata is free for it, as in [`Member::rejoin_size`].
    pub(super) fn stored_growth(known: Option<&Self>, join: &ClassicJoin) -> usize {
        let needed = largest_metadata(&join.protocols);
        known.map_or(Self::OVERHEAD_BYTES + needed, |known| {
            needed.saturating_sub(largest_metadata(&known.protocols).max(Self::OVERHEAD_BYTES))
        })
    }

    fn base_bytes(&self) -> usize {
        let instance = self.instance.as_deref().unwrap_or("");
        Self::OVERHEAD_BYTES + self.client.len() + self.client_host.len() + instance.len()
    }
}

/// A record has the metadata of only one protocol, but any of them can be chosen.
fn largest_metadata(protocols: &[Protocol]) -> usize {
    let sizes = protocols.iter().map(|protocol| protocol.metadata.len());
    sizes.max().unwrap_or_default()
}

/// Returns the approximate memory of the protocols, in bytes.
pub(super) fn protocols_size(protocols: &[Protocol]) -> usize {
    let sizes = protocols
        .iter()
        .map(|protocol| 64 + protocol.name.len() + protocol.metadata.len());
    sizes.sum()
}
