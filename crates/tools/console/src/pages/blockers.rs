//! The notices about transactions that hold back groups and queues.

use maud::{Markup, Render, html};
use quipu_client::monitor::GroupStatistics;
use quipu_notation::blockers::{self, Blocker};

use super::{format, links};
use crate::{views::GroupRow, visit::Visit};

const MAX_NOTICES: usize = 10;

/// `None` if they are unknown.
pub(super) struct Blockers(pub(super) Option<Vec<Blocker>>);

impl Blockers {
    pub(super) async fn find(visit: &Visit, groups: &[GroupStatistics]) -> Self {
        Self(blockers::find(visit.client(), groups).await)
    }

    pub(super) fn hold_back(&self, rows: &mut [GroupRow]) {
        for row in rows {
            row.hold_back(self.0.as_deref().unwrap_or_default());
        }
    }
}

impl Render for Blockers {
    fn render(&self) -> Markup {
        let Some(blockers) = &self.0 else {
            return html! { p.muted { "It is unknown whether a transaction holds back consumers." } };
        };
        html! {
            @for it in blockers.iter().take(MAX_NOTICES) {
                p.notice.bad {
                    a href="/transactions" {
                        @if let Some(id) = &it.transactional_id { "Transaction " (id) }
                        @else { "A transaction of producer " (it.producer_id) }
                    }
                    @if let Some(time) = it.started_at { " has been open since " (format::time(time)) } @else { " is open" }
                    ". Consumers of committed records stop at offset " (it.offset) " in partition " (it.partition)
                    " of " a href=(links::topic(&it.topic)) { (it.topic) }
                    ", and so do queues. Let its producer finish it, or abort it."
                }
            }
            @if blockers.len() > MAX_NOTICES {
                p { "Further transactions that hold back consumers: " (blockers.len() - MAX_NOTICES) }
            }
        }
    }
}
