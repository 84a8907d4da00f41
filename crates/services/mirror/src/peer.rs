//! The calls between nodes about mirrors.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_metadata::BrokerError;
use quipu_model::{NodeId, PartitionKey};
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::{
    peer::v1::{
        CopyReport, MirrorCall, MirrorNotes, MirrorReply, mirror_call::Call,
        mirrors_client::MirrorsClient,
    },
    v1::MirroredPartitionStatus,
};
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use crate::{
    host::{Host, Known, key_of},
    late, offsets, verify,
};

/// A silent node must not hold up the status of the others.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_TIMEOUT: Duration = Duration::from_secs(25);
const MAX_REPLY_BYTES: usize = 64 << 20;

/// Performs a call on this node.
pub(crate) fn perform(host: &Host, call: Call) -> BoxFuture<'_, Result<MirrorReply, BrokerError>> {
    Box::pin(async move {
        let mut reply = MirrorReply::default();
        match call {
            Call::Report(id) => {
                let board = host.boards.lock().get(&id).cloned().unwrap_or_default();
                let now = host.node.now();
                reply.copies = board
                    .copies
                    .lock()
                    .values()
                    .map(|it| it.report(host.node.id, now))
                    .collect();
                reply.notes = Some(board.notes.lock().to_message());
            }
            Call::Verify(request) => reply.verified = Some(verify::verify(host, &request).await?),
            Call::FetchLate(request) => reply.fetched = Some(late::fetch(host, &request).await?),
            Call::Store(copied) => reply.kept_groups = offsets::store(host, copied.groups).await?,
        }
        Ok(reply)
    })
}

fn send(
    channel: PeerChannel,
    call: Call,
) -> BoxFuture<'static, Result<Response<MirrorReply>, Status>> {
    let mut client = MirrorsClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);
    Box::pin(async move { client.ask(MirrorCall { call: Some(call) }).await })
}

struct ForLeader<'a>(&'a Host, Call);

impl LeaderCall for ForLeader<'_> {
    type Reply = MirrorReply;

    const ATTEMPT_TIMEOUT: Duration = LEADER_TIMEOUT;

    async fn perform(&self, _: PartitionKey) -> Result<MirrorReply, BrokerError> {
        perform(self.0, self.1.clone()).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<MirrorReply> {
        let mut reply = send(channel, self.1.clone()).await?.into_inner();
        Ok(reply.error.take().map_or(Ok(reply), |it| Err(it.into())))
    }
}

pub(crate) fn on_leader(
    host: &Host,
    key: PartitionKey,
    call: Call,
) -> BoxFuture<'_, Result<MirrorReply, BrokerError>> {
    host.node
        .on_leader(key, ForLeader(host, call), Instant::now() + LEADER_TIMEOUT)
}

/// What the reachable nodes know about a mirror.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    copies: BTreeMap<PartitionKey, CopyReport>,
    pub(crate) notes: MirrorNotes,
}

impl Reports {
    pub(crate) fn collect<'a>(host: &'a Host, mirror: &Known) -> BoxFuture<'a, Self> {
        let mut nodes: Vec<_> = host.node.metadata.image().nodes.keys().copied().collect();
        nodes.sort_unstable();
        let asking = join_all(
            nodes
                .into_iter()
                .map(|it| report_of(host, it, mirror.stored.id)),
        );
        Box::pin(async move {
            let (mut all, mut copies) = (Self::default(), Vec::new());
            for reply in asking.await.into_iter().flatten() {
                copies.extend(reply.copies);
                all.notes = reply
                    .notes
                    .filter(|it| *it != MirrorNotes::default())
                    .unwrap_or(all.notes);
            }
            // The report of a leader replaces that of a deposed one.
            copies.sort_by_key(|it| it.leader_epoch);
            for copy in copies {
                let number = copy.status.as_ref().map_or(0, |it| it.partition);
                all.copies.insert(key_of(&copy.topic_id, number), copy);
            }
            all
        })
    }

    pub(crate) fn get(&self, key: PartitionKey) -> Option<(&CopyReport, &MirroredPartitionStatus)> {
        let report = self.copies.get(&key)?;
        Some((report, report.status.as_ref()?))
    }
}

async fn report_of(host: &Host, node: NodeId, mirror: u64) -> Option<MirrorReply> {
    if node == host.node.id {
        return perform(host, Call::Report(mirror)).await.ok();
    }
    let addresses = &host.node.node_addresses;
    let address = addresses
        .address_of(node)
        .filter(|_| addresses.is_reachable(node))?;
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let calling = host.node.peers.call(
        &address,
        |channel| send(channel, Call::Report(mirror)),
        deadline,
    );
    timeout_at(deadline, calling).await.ok()?.ok()
}
