//! An operator who mirrors one source after another, and ends each by a promotion or a failover.

mod checks;
mod late;
mod source;

use std::time::Duration;

use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use quipu_broker::{BrokerError, Outcome, Reason, api::Session};
use quipu_model::{Decision, Offset};
use quipu_proto::v1::{
    ChangeMirrorRequest, CreateMirrorRequest, DescribeMirrorsRequest, MirrorSecrets, MirrorSource,
    MirrorSpec, MirrorState, MirrorStatus, MirroredTopicStatus, change_mirror_request::Action,
};
use tokio::time::{Instant, sleep};

use self::source::Model;
pub(crate) use self::source::{MIRRORED_PREFIX, Sources};
use super::{Guest, Workload, failure};
use crate::{
    invariants::{Check, violated},
    rng::Rng,
    trace::note,
};

/// A transaction outlasts the quiet time of a promotion.
const OPEN_TIME: Duration = Duration::from_secs(18);
/// A request tries so many random brokers to find a leader.
const MAX_ATTEMPTS: usize = 12;

#[derive(Default)]
pub(super) struct Migrations(Mutex<Option<Migration>>);

#[derive(Clone)]
struct Migration {
    source: Model,
    /// The command that ends it, with the time of that decision.
    ending: Option<(Action, Instant)>,
    /// Whether a restore or a recovery can have taken records or metadata.
    is_rewound: bool,
    /// Whether the promoted topic was compared, and the source has taken late records since.
    has_late_records: bool,
}

impl Workload for Migrations {
    fn burst<'a>(&'a self, guest: &'a mut Guest) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for _ in 0..8 {
                let migration = self
                    .0
                    .lock()
                    .get_or_insert_with(|| Migration {
                        source: Model::start(&mut guest.rng, guest.cluster.mutant),
                        ending: None,
                        is_rewound: false,
                        has_late_records: false,
                    })
                    .clone();
                let result = match migration.ending {
                    None => self.run(guest, &migration.source).await,
                    Some(_) => self.end(guest).await,
                };
                if let Err(error) = result {
                    note!(guest.cluster.trace, "{}: {error}", migration.source.name);
                }
                sleep(guest.rng.millis(0..2000)).await;
            }
        })
    }

    fn rewind(&self, _: Instant) {
        if let Some(migration) = &mut *self.0.lock() {
            (migration.ending, migration.is_rewound) =
                (Some((Action::Failover, Instant::now())), true);
        }
    }

    fn check<'a>(&'a self, guest: &'a mut Guest) -> LocalBoxFuture<'a, Check> {
        Box::pin(async move {
            self.decide(Action::Promote, &mut guest.rng);
            guest
                .until("mirror-ends", async |it| self.end(it).await)
                .await
        })
    }
}

impl Migrations {
    /// Takes one step while the source has clients.
    async fn run(&self, guest: &mut Guest, source: &Model) -> Result<(), BrokerError> {
        change_source(source, &mut guest.rng);
        let Some(status) = describe(guest, &source.name).await? else {
            return guest.on_any(|it| create(it, &source.name)).await;
        };
        guest
            .cluster
            .invariants
            .note(check_failures(&status, source));
        let reached = status
            .topics
            .first()
            .map(|it| Offset::new(it.partitions[1].end_offset));
        match guest.rng.within(0..20) {
            0 => return change(guest, &source.name, Action::Pause).await,
            1..=4 => return change(guest, &source.name, Action::Resume).await,
            5..=7 => {
                let log = &mut source.state.lock().logs[1];
                let start = reached.map_or(0, |it| it.get().saturating_sub(guest.rng.within(0..9)));
                log.start = log.start.max(Offset::new(start));
            }
            8 => source.state.lock().logs[0].truncate(&mut guest.rng),
            9 => self.decide(Action::Promote, &mut guest.rng),
            10 => self.decide(Action::Failover, &mut guest.rng),
            _ => {}
        }
        Ok(())
    }

    fn decide(&self, action: Action, rng: &mut Rng) {
        if let Some(migration) = self.0.lock().as_mut().filter(|it| it.ending.is_none()) {
            let mut state = migration.source.state.lock();
            let action = if state.logs[0].replaced.is_empty() {
                action
            } else {
                Action::Failover
            };
            state.logs[1].write(rng, true);
            state.is_down = action == Action::Failover && rng.per_mille(500);
            migration.ending = Some((action, Instant::now()));
        }
    }

    fn write_late(&self, source: &Model, rng: &mut Rng) {
        if let Some(migration) = &mut *self.0.lock() {
            late::write(source, rng);
            migration.has_late_records = true;
        }
    }

    /// Takes one step towards the end of the migration. Succeeds when it is checked and removed.
    async fn end(&self, guest: &mut Guest) -> Result<(), BrokerError> {
        let migration = self.0.lock().clone();
        let Some(Migration {
            source,
            ending: Some((action, decided)),
            is_rewound,
            has_late_records,
        }) = migration
        else {
            return Ok(());
        };
        let status = describe(guest, &source.name).await?;
        let is_promoted = status
            .as_ref()
            .is_none_or(|it| it.state() == MirrorState::Promoted);
        if is_promoted || decided.elapsed() > OPEN_TIME {
            for log in &mut source.state.lock().logs {
                log.end_transaction(Decision::Commit, &mut guest.rng);
            }
        }
        if let Some(status) = &status {
            if !is_rewound {
                guest
                    .cluster
                    .invariants
                    .note(check_failures(status, &source));
            }
            if !is_promoted {
                change(guest, &source.name, action).await?;
                return Err(failure(
                    Outcome::Definite,
                    format!(
                        "{action:?} is {:?}, and waits for {:?} with {:?}",
                        status.state(),
                        status.waits_for,
                        status.problems
                    ),
                ));
            }
            match status.topics.first() {
                _ if is_rewound => {}
                Some(topic) if topic.is_failover => compare(guest, topic, &source).await?,
                Some(topic) => {
                    if !has_late_records {
                        compare(guest, topic, &source).await?;
                        self.write_late(&source, &mut guest.rng);
                    }
                    let check = late::fetch_and_check(guest, topic, &source).await?;
                    if self.0.lock().as_ref().is_some_and(|it| !it.is_rewound) {
                        guest.cluster.invariants.note(check);
                    }
                }
                None if action == Action::Failover => {}
                None => guest.cluster.invariants.note(violated(
                    "promoted",
                    format!("{} has no topic", source.name),
                )),
            }
            note!(
                guest.cluster.trace,
                "{} has ended by {action:?}",
                source.name
            );
        }
        *self.0.lock() = None;
        // The next migration removes what this call leaves.
        drop(guest.on_any(remove_all).await);
        Ok(())
    }
}

fn change_source(source: &Model, rng: &mut Rng) {
    let mut state = source.state.lock();
    state.is_down = rng.per_mille(100);
    for log in &mut state.logs {
        for _ in 0..rng.within(0..8) {
            match rng.within(0..16) {
                0 => log.epoch += 1,
                1 => log.end_transaction(Decision::Abort, rng),
                2 | 3 => log.end_transaction(Decision::Commit, rng),
                4..=7 => log.committed = log.end(),
                kind => log.write(rng, kind < 11),
            }
        }
    }
}

/// Only a truncation may stop a partition.
fn check_failures(status: &MirrorStatus, source: &Model) -> Check {
    let state = source.state.lock();
    let mut partitions = status
        .topics
        .iter()
        .flat_map(|it| &it.partitions)
        .zip(&state.logs);
    match partitions.find(|(it, log)| !it.failure.is_empty() && log.replaced.is_empty()) {
        Some((it, _)) => violated("mirror-continues", format!("{}: {it:?}", source.name)),
        None => Ok(()),
    }
}

async fn create(session: Session, name: &str) -> Result<(), BrokerError> {
    // The operator wipes machines, which no topic of a smaller cluster survives.
    if session.cluster().describe().nodes.len() < 3 {
        return Err(failure(Outcome::Definite, "the cluster is too small"));
    }
    let source = MirrorSource {
        addresses: vec![name.to_owned()],
        secrets: Some(MirrorSecrets::default()),
        ..MirrorSource::default()
    };
    let spec = Some(MirrorSpec {
        name: name.to_owned(),
        source: Some(source),
        topics: ".*".to_owned(),
        groups: ".*".to_owned(),
        ..MirrorSpec::default()
    });
    session
        .mirrors()
        .create(CreateMirrorRequest {
            spec,
            ..CreateMirrorRequest::default()
        })
        .await
        .map(drop)
}

async fn describe(guest: &mut Guest, name: &str) -> Result<Option<MirrorStatus>, BrokerError> {
    let request = DescribeMirrorsRequest {
        name: name.to_owned(),
    };
    match guest
        .on_any(|it| async move { it.mirrors().describe(request).await })
        .await
    {
        Err(error) if error.reason == Reason::InvalidRequest => Ok(None),
        response => Ok(response?.mirrors.pop()),
    }
}

fn command(name: &str, action: Action) -> ChangeMirrorRequest {
    ChangeMirrorRequest {
        name: name.to_owned(),
        action: action.into(),
        deletes_topics: true,
        ..ChangeMirrorRequest::default()
    }
}

async fn change(guest: &mut Guest, name: &str, action: Action) -> Result<(), BrokerError> {
    let request = command(name, action);
    guest
        .on_any(|it| async move { it.mirrors().change(request).await.map(drop) })
        .await
}

/// Also removes the earlier mirrors that a restore has brought back.
async fn remove_all(session: Session) -> Result<(), BrokerError> {
    for status in session
        .mirrors()
        .describe(DescribeMirrorsRequest::default())
        .await?
        .mirrors
    {
        for topic in status
            .topics
            .iter()
            .filter(|it| it.state() == MirrorState::Promoted)
        {
            session.topics().delete_topic(&topic.name).await?;
        }
        session
            .mirrors()
            .change(command(
                &status.spec.unwrap_or_default().name,
                Action::Delete,
            ))
            .await?;
    }
    Ok(())
}

async fn on_leader<T, F>(
    guest: &mut Guest,
    request: impl Fn(Session) -> F,
) -> Result<T, BrokerError>
where
    F: Future<Output = Result<T, BrokerError>>,
{
    for _ in 1..MAX_ATTEMPTS {
        if let Ok(result) = guest.on_any(&request).await {
            return Ok(result);
        }
    }
    guest.on_any(request).await
}

async fn compare(
    guest: &mut Guest,
    topic: &MirroredTopicStatus,
    source: &Model,
) -> Result<(), BrokerError> {
    let (name, logs) = (source.name.as_str(), source.state.lock().logs.clone());
    let positions = on_leader(guest, |it| checks::positions(it, name)).await?;
    for ((last, log), position) in topic.partitions.iter().zip(&logs).zip(positions) {
        let end = Offset::new(last.end_offset + u64::from(last.open_transactions));
        let stored = on_leader(guest, |it| checks::read(it, name, last.partition, end)).await?;
        guest
            .cluster
            .invariants
            .note(checks::compare(topic, (&stored, position), log));
    }
    Ok(())
}
