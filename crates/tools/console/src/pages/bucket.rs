//! The upload lag, the restore points, and the bytes of each topic on the disks and in the bucket.

use maud::{Markup, html};
use quipu_model::TopicName;

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, number, text},
};
use crate::{
    bucket::{BucketView, TierRow},
    params::Params,
    visit::Visit,
};

pub(super) async fn page(visit: Visit) -> Page {
    let content = match visit.client().operations().bucket().await {
        Ok(status) => describe(&BucketView::new(status, &visit.params)?, &visit.params),
        // The visitor may lack the right.
        Err(error) => html! { p.notice { "The state of the bucket is not available: " (error) } },
    };
    // A single live part lets an open page change between all of these states.
    layout::page(&visit, "/bucket", "Bucket", layout::live("bucket", content))
}

fn describe(bucket: &BucketView, params: &Params) -> Markup {
    html! {
        @for problem in &bucket.problems { p.notice.bad { (format::printable(problem.as_bytes())) } }
        @if let Some(url) = &bucket.url {
            (notes(bucket))
            (figures(bucket))
            dl.fields {
                dt { "URL" }
                dd { code { (format::printable(url.as_bytes())) } }
                @if let Some((oldest, newest)) = bucket.points.first().zip(bucket.points.last()) {
                    dt { "Restore points" }
                    dd {
                        (format::count(bucket.points.len() as u64))
                        ", from " (format::time(oldest.timestamp))
                        " to " (format::time(newest.timestamp))
                    }
                }
            }
            h2 { "Topics" }
            (topics(bucket, params))
        } @else {
            p.empty {
                "This cluster has no bucket for backups and tiered storage. To set one, run "
                code { "quipu cluster config --set quipu.bucket.url=URL" }
            }
        }
    }
}

fn notes(bucket: &BucketView) -> Markup {
    let behind = bucket.points.last().map_or(0, |it| it.partitions_behind);
    html! {
        @if bucket.read_only {
            p.notice { "The cluster only reads the bucket, so new records have no backup." }
        }
        @if bucket.restoring_partitions > 0 {
            p.notice { "Partitions that are being restored: " (format::count(bucket.restoring_partitions.into())) }
        }
        @if behind > 0 {
            p.notice { "Partitions for which the last restore point has only older records: " (format::count(behind.into())) }
        }
        @for note in &bucket.notes { p.notice { (format::printable(note.as_bytes())) } }
    }
}

fn figures(bucket: &BucketView) -> Markup {
    let age = bucket.restore_point_age_seconds;
    let age = age.map(|age| format!("{} ago", format::seconds(age.round())));
    layout::figures(&[
        ("Upload lag", format::size(bucket.pending_bytes)),
        (
            "Last restore point",
            age.unwrap_or_else(|| "none".to_owned()),
        ),
        ("On disk, one replica", format::size(bucket.local_bytes)),
        ("In the bucket", format::size(bucket.bucket_bytes)),
    ])
}

fn topics(bucket: &BucketView, params: &Params) -> Markup {
    let columns = [
        text("Topic").by("name"),
        number("On disk").by("local_bytes"),
        number("In the bucket").by("bucket_bytes"),
        number("Objects").by("objects"),
        number("Upload lag").by("pending_bytes"),
        number("Evicted records").by("evicted_records"),
    ];
    let row = |topic: &TierRow| {
        // Some internal topics have no page.
        let is_internal = TopicName::new(&topic.name).is_ok_and(|it| it.is_internal());
        html! {
            td {
                @if is_internal { span.muted { (topic.name) } }
                @else { a href=(links::topic(&topic.name)) { (topic.name) } }
            }
            td.number { (format::size(topic.local_bytes)) }
            td.number { (format::size(topic.bucket_bytes)) }
            td.number { (format::count(topic.objects)) }
            td.number { (format::size(topic.pending_bytes)) }
            td.number { (format::count(topic.evicted_records)) }
        }
    };
    let empty = html! { p { "There are no topics yet." } };
    html! {
        (table::filter(params, &bucket.topics.sort))
        (table::rows(params, &bucket.topics, &columns, row, empty))
    }
}

#[cfg(test)]
mod tests {
    use quipu_client::operations::{BucketStatus, RestorePointSummary, TopicTiers};

    use super::*;

    fn render(status: BucketStatus, query: &str) -> String {
        let params = Params::decode(query.as_bytes());
        describe(&BucketView::new(status, &params).unwrap(), &params).into_string()
    }

    fn status() -> BucketStatus {
        BucketStatus {
            url: "s3://backups/orders".to_owned(),
            ..BucketStatus::default()
        }
    }

    #[test]
    fn the_sums_include_the_topics_that_the_filter_hides() {
        let topic = |name: &str| TopicTiers {
            topic: name.to_owned(),
            pending_bytes: 1024,
            ..TopicTiers::default()
        };
        let topics = vec![topic("orders"), topic("payments")];
        let page = render(BucketStatus { topics, ..status() }, "q=pay");
        assert!(page.contains("<dt>Upload lag</dt><dd>2 KiB</dd>"), "{page}");
        assert!(page.contains("<dt>Last restore point</dt><dd>none</dd>"));
        assert!(page.contains("/topics/payments") && !page.contains("/topics/orders"));
    }

    #[test]
    fn a_restore_and_an_incomplete_point_from_a_fast_clock_are_described() {
        let point = |time_ms, partitions_behind| RestorePointSummary {
            time_ms,
            partitions_behind,
        };
        let status = BucketStatus {
            points: vec![point(0, 9), point(i64::MAX, 2)],
            restoring_partitions: 3,
            ..status()
        };
        let page = render(status, "");
        for expected in ["<dd>0 s ago</dd>", "older records: 2<", "restored: 3<"] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
    }

    #[test]
    fn a_bucket_that_could_not_be_set_shows_the_cause_as_text() {
        let status = BucketStatus {
            problems: vec!["<Error>\u{202e}".to_owned()],
            ..BucketStatus::default()
        };
        let page = render(status, "");
        assert!(page.contains("&lt;Error&gt;\\u{202e}"), "{page}");
        assert!(page.contains("quipu.bucket.url=URL"));
    }
}
