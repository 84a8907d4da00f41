//! The task on the controller that copies all but the records of a mirror, and ends its copies.
//!
//! It keeps nothing that matters in memory, so the next controller continues its work.

mod ending;
mod following;
mod groups;
mod promotion;
mod round;

use std::{sync::Arc, time::Duration};

use quipu_metadata::BrokerError;
use quipu_proto::v1::MirrorState;
use tokio::time::{Instant, sleep};

use self::{
    groups::GroupCopier,
    promotion::Promotion,
    round::{Round, Visitor},
};
use crate::{
    board::{Board, shortened},
    host::{Host, Known},
};

/// The interval of new topics, new partitions and group offsets.
const INTERVAL: Duration = Duration::from_secs(5);
/// The interval of settings and ACLs, and the longest one of schemas.
const SLOW_INTERVAL: Duration = Duration::from_secs(30);
const MIN_SCHEMA_INTERVAL: Duration = Duration::from_secs(1);
/// The source's registry rests so many times as long as its last copy has taken.
const SCHEMA_REST_FACTOR: u32 = 10;
const PROMOTION_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped. A failover does not wait for the loops that call the source.
pub(crate) async fn tend(host: Arc<Host>, board: Arc<Board>, mirror: Known) {
    let visitor = || Visitor::new(&host, &board, mirror.clone());
    tokio::join!(
        Box::pin(ending::end_copies(visitor())),
        Box::pin(follow(visitor())),
        Box::pin(follow_slowly(visitor())),
        Box::pin(follow_schemas(visitor())),
    );
}

async fn follow(mut visitor: Visitor<'_>) {
    let (mut groups, mut promotion) = (GroupCopier::default(), Promotion::default());
    let mut due = Instant::now();
    loop {
        let is_promoting = visitor.has_topic_in(MirrorState::Promoting);
        if is_promoting || Instant::now() >= due {
            due = Instant::now() + INTERVAL;
            let result = match visitor.visit().await {
                Ok(Some(round)) => follow_once(&round, &mut groups, &mut promotion).await,
                other => other.map(|_| Vec::new()),
            };
            visitor.note("source", result.clone().map(|_| Vec::new()));
            let waits_for =
                result.unwrap_or_else(|it| Vec::from_iter(is_promoting.then_some(it.message)));
            visitor.board.notes.lock().waits_for = shortened(waits_for);
        }
        sleep(PROMOTION_INTERVAL).await;
    }
}

/// Returns what a promotion waits for.
async fn follow_once(
    round: &Round<'_>,
    groups: &mut GroupCopier,
    promotion: &mut Promotion,
) -> Result<Vec<String>, BrokerError> {
    round
        .visitor
        .note("topics", following::topics(round, false).await);
    let reserved = following::reserve_names(round).await;
    round.visitor.note("names", reserved.map(|()| Vec::new()));
    let copied = groups.copy(round).await;
    round.visitor.note(
        "groups",
        copied
            .as_ref()
            .map(|it| it.problems())
            .map_err(Clone::clone),
    );
    round.visitor.note(
        "late writes",
        promotion::watch_late_writes(round)
            .await
            .map(|()| Vec::new()),
    );
    promotion.advance(round, copied).await
}

/// After a failover, nobody can decode the records whose schemas have not arrived.
async fn follow_schemas(mut visitor: Visitor<'_>) {
    let mut sets_mode = true;
    loop {
        let began = Instant::now();
        visitor.host.refresh(&mut visitor.mirror);
        let copied = following::schemas(&visitor, &mut sets_mode).await;
        visitor.note("schemas", copied);
        sleep((began.elapsed() * SCHEMA_REST_FACTOR).clamp(MIN_SCHEMA_INTERVAL, SLOW_INTERVAL))
            .await;
    }
}

async fn follow_slowly(mut visitor: Visitor<'_>) {
    loop {
        // The other loop reports a source that does not answer.
        let Ok(Some(round)) = visitor.visit().await else {
            sleep(INTERVAL).await;
            continue;
        };
        round
            .visitor
            .note("settings", following::topics(&round, true).await);
        round.visitor.note("ACLs", following::acls(&round).await);
        round.visitor.note(
            "progress",
            following::store_times(&round).await.map(|()| Vec::new()),
        );
        drop(round);
        sleep(SLOW_INTERVAL).await;
    }
}
