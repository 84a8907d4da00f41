//! Restores classic groups from stored records.

use std::time::Duration;

use super::{
    ClassicGroup, EventContext, MemberId, Phase, Protocol, StoredClassicMember, member::Member,
};

impl ClassicGroup {
    pub(in crate::group) fn replay_group(
        &mut self,
        generation: u64,
        (protocol_type, protocol): (Box<str>, Box<str>),
        leader: Option<MemberId>,
    ) {
        self.generation = generation;
        self.protocol_type = protocol_type;
        self.protocol = protocol;
        self.leader = leader;
    }

    pub(in crate::group) fn replay_member(
        &mut self,
        id: MemberId,
        stored: Option<StoredClassicMember>,
    ) {
        if let Some(before) = self.members.remove(&id) {
            self.census.remove(&before);
        }
        let Some(stored) = stored else {
            self.stored.remove(&id);
            return;
        };
        self.stored.insert(id.clone());
        let member = Member {
            instance: stored.instance,
            client: stored.client,
            client_host: stored.client_host,
            session_timeout: stored.session_timeout,
            rebalance_timeout: stored.rebalance_timeout,
            // The name is set when all records are replayed.
            protocols: vec![Protocol {
                name: "".into(),
                metadata: stored.metadata,
            }],
            assignment: stored.assignment,
            expires: Duration::MAX,
            pending_request: None,
            synced: true,
            is_stored: true,
        };
        self.census.add(&member);
        self.members.insert(id, member);
    }

    /// Starts the group after its records were replayed. All session timeouts start again.
    pub(in crate::group) fn on_loaded(&mut self, context: &mut EventContext<'_>) {
        for member in self.members.values_mut() {
            member.renew(context.now.elapsed);
            self.census.remove(member);
            for protocol in &mut member.protocols {
                protocol.name = self.protocol.clone();
            }
            self.census.add(member);
        }
        if !self.members.is_empty() {
            self.phase = Phase::Stable {
                deadline: Duration::MAX,
            };
        }
    }
}
