//! The mirrors, with the state and the lag of each topic.

use axum::extract::Path;
use maud::{Markup, html};
use quipu_client::operations::mirrors::{
    MirrorStatus, MirroredTopicStatus, ReviewPromotionRequest,
};
use quipu_notation::mirrors::{self, Lag};

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, number, text},
};
use crate::{params::Params, visit::Visit};

const MAX_FINDINGS: usize = 20;

pub(super) async fn page(visit: Visit) -> Page {
    let content = match visit.client().operations().mirrors().await {
        Ok(all) if all.is_empty() => html! {
            p.empty {
                "This cluster has no mirror. To copy the topics of another cluster, run "
                code { "quipu mirror create NAME --source HOST:PORT" }
            }
        },
        Ok(all) => html! { @for mirror in &all { (describe(mirror, &visit.params)) } },
        // The visitor may lack the right.
        Err(error) => html! { p.notice { "The mirrors are not available: " (error) } },
    };
    layout::page(
        &visit,
        "/mirrors",
        "Mirrors",
        layout::live("mirrors", content),
    )
}

/// The page does not refresh itself, because each review sends many requests to the source.
pub(super) async fn promotion(visit: Visit, Path(name): Path<String>) -> Page {
    let (title, topics) = (format!("Promotion of {name}"), Vec::new());
    let request = ReviewPromotionRequest { name, topics };
    let content = match visit.client().operations().review_promotion(&request).await {
        Ok(review) => html! {
            @if review.concerns.is_empty() { p.empty { "Ready: " (mirrors::NO_CONCERNS) "." } }
            @for (heading, concerns) in mirrors::sections(&review) {
                h2 { (heading) }
                @for concern in concerns {
                    p.notice.bad[concern.blocks] { (format::printable(concern.problem.as_bytes())) }
                }
                p { "Remedy: " (format::printable(concerns[0].remedy.as_bytes())) }
            }
            (layout::commands(&format!("quipu mirror promote {}", request.name)))
        },
        Err(error) => html! { p.notice.bad { "The promotion cannot be checked: " (error) } },
    };
    layout::page(&visit, "/mirrors", &title, content)
}

fn describe(mirror: &MirrorStatus, params: &Params) -> Markup {
    let (name, findings) = (mirrors::name(mirror), mirrors::findings(mirror));
    let lag = Lag::of_mirror(mirror);
    let figures = [
        ("State", mirrors::state(mirror.state()).to_owned()),
        ("Lag in records", records(lag)),
        ("Lag in time", format::seconds(lag.seconds)),
        ("Groups", format::count(mirror.groups.len() as u64)),
    ];
    let columns = [
        text("Topic"),
        text("State"),
        number("Partitions"),
        number("Lag in records"),
        number("Lag in time"),
    ];
    let rows: Vec<_> = mirror.topics.iter().map(row).collect();
    html! {
        h2 { (name) }
        @for finding in findings.iter().take(MAX_FINDINGS) {
            p.notice.bad { (format::printable(finding.as_bytes())) }
        }
        @if findings.len() > MAX_FINDINGS {
            p.notice { "For the other problems, run " code { "quipu mirror status " (name) } }
        }
        @for cause in &mirror.waits_for { p.notice { "Waiting: " (format::printable(cause.as_bytes())) } }
        (layout::figures(&figures))
        p { a.button href=(links::promotion(name)) { "Check the promotion" } }
        dl.fields {
            dt { "Source" }
            dd { code { (mirrors::source(mirror)) } }
            @if mirror.groups_copied_ms > 0 {
                dt { "Last copy of group offsets" }
                dd { (format::time(mirror.groups_copied_ms)) }
            }
        }
        (table::paged(params, &format!("Topics of {name}"), &columns, rows))
    }
}

fn row(topic: &MirroredTopicStatus) -> Markup {
    let lag = Lag::of(&topic.partitions);
    html! {
        td { a href=(links::topic(&topic.name)) { (topic.name) } }
        td { (mirrors::state(topic.state())) }
        td.number { (format::count(topic.partitions.len() as u64)) }
        td.number { (records(lag)) }
        td.number { (format::seconds(lag.seconds)) }
    }
}

fn records(lag: Lag) -> String {
    lag.known_records()
        .map_or_else(|| "unknown".to_owned(), format::count)
}
