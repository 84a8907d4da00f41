//! The report of what a promotion will break.

use std::io::Write;

use anyhow::{Result, ensure};
use quipu_client::operations::{
    Operations,
    mirrors::{PromotionReview, ReviewPromotionRequest},
};
use quipu_notation::mirrors;

use super::change::Selection;
use crate::{table, terminal::stdout};

async fn ask(
    operations: &Operations,
    selection: &Selection,
) -> quipu_client::Result<PromotionReview> {
    let request = ReviewPromotionRequest {
        name: selection.name.clone(),
        topics: selection.topics.clone(),
    };
    operations.review_promotion(&request).await
}

pub(super) async fn dry_run(operations: &Operations, selection: &Selection) -> Result<()> {
    let review = ask(operations, selection).await?;
    let text = match (selection.json, review.concerns.is_empty()) {
        (true, _) => mirrors::review_json(&review).to_string(),
        (false, true) => format!("{}\nnothing was changed", mirrors::NO_CONCERNS),
        (false, false) => format!("{}nothing was changed", text(&review)),
    };
    writeln!(stdout(), "{text}")?;
    ensure!(
        !review.concerns.iter().any(|it| it.blocks),
        "the promotion of {} is blocked",
        selection.subject()
    );
    ensure!(
        !review.concerns.iter().any(|it| it.kind == "unchecked"),
        "the check of {} is incomplete: see what was not checked",
        selection.subject()
    );
    Ok(())
}

/// Shows the concerns that are not in `known`, and returns all. Standard output has the result of
/// the promotion, which does not depend on this report.
pub(super) async fn show(
    operations: &Operations,
    selection: &Selection,
    known: &PromotionReview,
) -> PromotionReview {
    let review = ask(operations, selection).await.unwrap_or_else(|error| {
        let cause = table::escape(&error.to_string()).to_string();
        eprintln!("warning: cannot check what the promotion breaks: {cause}");
        PromotionReview::default()
    });
    let mut new = review.clone();
    new.concerns.retain(|it| {
        // The counts of recent records change by the second.
        !known.concerns.iter().any(|old| {
            (&old.kind, &old.subject) == (&it.kind, &it.subject)
                && (old.problem == it.problem || it.kind == "recent_producers")
        })
    });
    eprint!("{}", text(&new));
    review
}

fn text(review: &PromotionReview) -> String {
    let mut text = String::new();
    for (heading, concerns) in mirrors::sections(review) {
        text += &format!("{heading}:\n");
        for concern in concerns {
            text += &format!("  {}\n", table::escape(&concern.problem));
        }
        text += &format!("  remedy: {}\n\n", table::escape(&concerns[0].remedy));
    }
    text
}
