//! Finds what will not continue after a promotion as it was. It changes nothing.

mod access;
mod groups;
mod topics;

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_proto::v1::{MirrorState, MirrorStatus, PromotionConcern, PromotionReview};
use tokio::time::timeout;

use crate::{
    host::{Host, Known, invalid},
    peer::Reports,
    repeats::Scope,
    selection::Selection,
    source::{Catalog, Source},
    status::status_of,
};

/// A review lists so many concerns of one kind.
const MAX_CONCERNS: usize = 200;
/// One check that hangs must not cost the findings of the others.
const CHECK_TIMEOUT: Duration = Duration::from_secs(18);

/// The state of both clusters.
struct Review<'a> {
    host: &'a Host,
    mirror: &'a Known,
    image: &'a MetadataImage,
    source: &'a dyn Source,
    catalog: Catalog,
    selection: Selection,
    status: MirrorStatus,
    kept_groups: Vec<String>,
    /// The topics of the promotion, in the order of their names.
    topics: Vec<&'a Arc<Topic>>,
    is_whole: bool,
}

type Concerns = Result<Vec<PromotionConcern>, BrokerError>;

fn concern(kind: &str, subject: &str, problem: String, remedy: &str) -> PromotionConcern {
    PromotionConcern {
        kind: kind.to_owned(),
        subject: subject.chars().take(256).collect(),
        problem,
        remedy: remedy.to_owned(),
        blocks: kind.starts_with("blocked_"),
    }
}

pub(crate) async fn review(
    host: &Host,
    mirror: &Known,
    names: &[String],
) -> Result<PromotionReview, BrokerError> {
    let (image, name) = (host.node.metadata.image(), &mirror.spec.name);
    let mut topics = Vec::from_iter(image.mirrored_topics(name).into_iter().map(|it| it.0));
    if let Some(unknown) = names
        .iter()
        .find(|name| !topics.iter().any(|it| it.name.as_str() == *name))
    {
        return Err(invalid(format!(
            "mirror {name:?} has no topic {unknown:.249}: `quipu mirror status {name}` lists its topics"
        )));
    }
    topics.retain(|it| names.is_empty() || names.iter().any(|name| name == it.name.as_str()));
    let source = host.open(mirror, "")?;
    let reports = Reports::collect(host, mirror).await;
    let review = Review {
        host,
        mirror,
        image: &image,
        source: &*source,
        catalog: mirror.catalog(&*source).await?,
        selection: Selection::new(mirror)?,
        kept_groups: reports.notes.kept_groups.clone(),
        status: status_of(host, mirror.clone(), reports),
        topics,
        is_whole: names.is_empty(),
    };
    let (blocking, other) = (true, false);
    let checks: [(_, _, BoxFuture<'_, _>); _] = [
        ("the topics", blocking, Box::pin(topics::blocked(&review))),
        ("late records", other, Box::pin(topics::late(&review))),
        ("the schemas", blocking, Box::pin(schemas(&review))),
        ("the groups", other, Box::pin(groups::concerns(&review))),
        ("the queues", other, Box::pin(repeats(&review, names))),
        ("the producers", other, Box::pin(topics::producers(&review))),
        ("the ACLs", other, Box::pin(access::rights(&review))),
        ("the users", other, Box::pin(access::users(&review))),
        ("the quotas", other, Box::pin(access::quotas(&review))),
    ];
    let checks = checks.map(|(subject, blocks, check)| async move {
        let slow = |_| {
            Err(invalid(format!(
                "the source has not answered within {CHECK_TIMEOUT:?}"
            )))
        };
        let found = timeout(CHECK_TIMEOUT, check).await.unwrap_or_else(slow);
        let failed = |error| {
            let failure = unchecked(subject, &error);
            vec![PromotionConcern { blocks, ..failure }]
        };
        found.map_or_else(failed, shortened)
    });
    let mut concerns = join_all(checks).await.concat();
    concerns.extend(shortened(topics::omitted(&review)));
    concerns.sort_by_key(|it| (!it.blocks, it.kind == "unchecked"));
    Ok(PromotionReview { concerns })
}

/// A check that has failed must not look like one that has found nothing.
fn unchecked(subject: &str, error: &BrokerError) -> PromotionConcern {
    let problem = format!("{subject} could not be checked: {error}");
    concern(
        "unchecked",
        "",
        problem,
        "remove the cause, or check this at the source",
    )
}

fn shortened(mut concerns: Vec<PromotionConcern>) -> Vec<PromotionConcern> {
    concerns
        .sort_by(|a, b| (&a.kind, &a.remedy, &a.subject).cmp(&(&b.kind, &b.remedy, &b.subject)));
    let mut kept = Vec::new();
    for all in concerns.chunk_by(|a, b| a.kind == b.kind) {
        kept.extend(all.iter().take(MAX_CONCERNS).cloned());
        kept.extend(all.get(MAX_CONCERNS).map(|next| PromotionConcern {
            subject: String::new(),
            problem: format!("{} more of this kind", all.len() - MAX_CONCERNS),
            ..next.clone()
        }));
    }
    kept
}

async fn repeats(review: &Review<'_>, names: &[String]) -> Concerns {
    let scope = Scope {
        image: review.image,
        mirror: review.mirror,
        names,
        before: MirrorState::Stopping,
    };
    let remedy = "let the consumers finish at the source, and purge or trim the copy before they start here, unless they tolerate duplicates. The promotion needs a confirmation";
    let found = scope.repeats(review.source, &review.catalog).await?;
    let each =
        (found.into_iter()).map(|it| concern("repeated_messages", &it.topic, it.problem, remedy));
    Ok(each.collect())
}

async fn schemas(review: &Review<'_>) -> Concerns {
    let Some(registry) = review.mirror.registry() else {
        let has_registry = review
            .catalog
            .topics
            .iter()
            .any(|it| &*it.name == "_schemas");
        let problem =
            "the source has the topic of a schema registry, and its schemas do not follow";
        let remedy = "keep that registry running, or copy them with `quipu schema import`";
        let found = concern("schemas", "", problem.to_owned(), remedy);
        return Ok(Vec::from_iter(has_registry.then_some(found)));
    };
    if review.mirror.stored.state() >= MirrorState::Stopping {
        return Ok(Vec::new());
    }
    Ok(
        match review.host.parts.schemas.import(registry, true).await {
            Ok(warnings) => {
                let remedy = "check the clients of these subjects";
                warnings
                    .into_iter()
                    .map(|it| concern("schemas", "", it, remedy))
                    .collect()
            }
            Err(error) => {
                let remedy = "take that step, and promote again";
                vec![concern("blocked_schemas", "", error.message, remedy)]
            }
        },
    )
}
