//! Charts of the history, as SVG.

use std::fmt::Write;

use maud::{Markup, html};
use quipu_client::monitor::{GroupKind, History, HistoryQuery, HistoryRange, Series};

use super::{
    format,
    table::{number, table, text},
};
use crate::visit::Visit;

const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 100.0;
/// A chart begins at the start of the node, but spans at least this many values.
const MIN_VALUES: usize = 12;
/// The number of periods whose maximum appears on hover and in the table.
const PERIODS: usize = 24;

/// The node, topic or group that charts describe. The default is the whole cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Subject<'a> {
    pub(super) node: Option<u64>,
    pub(super) topic: &'a str,
    pub(super) group: &'a str,
    pub(super) kind: Option<GroupKind>,
}

/// Reads and draws series. A page stays useful without its charts, so an error becomes a note.
pub(super) async fn charts(visit: &Visit, subject: Subject<'_>, series: &[Series]) -> Markup {
    let is_day = visit.params.get("range") == Some("24h");
    let query = HistoryQuery {
        series: series.iter().map(|series| i32::from(*series)).collect(),
        range: if is_day {
            HistoryRange::Day
        } else {
            HistoryRange::Hour
        }
        .into(),
        topic: subject.topic.to_owned(),
        group: subject.group.to_owned(),
    };
    let monitor = visit.client().monitor();
    let history = match subject.kind {
        Some(kind) => monitor.group_history(kind, &query).await,
        None => monitor.history(subject.node, &query).await,
    };
    html! {
        div.heading {
            h2 { "History" }
            p.tabs {
                @for (range, name) in [("", "1 hour"), ("24h", "24 hours")] {
                    a href=(visit.params.link_with(&[("range", range)]))
                        aria-current=[(range.is_empty() != is_day).then_some("true")] { (name) }
                }
            }
        }
        @match history {
            Err(error) => p.muted { "No history: " (error) },
            Ok(history) => {
                @if history.incomplete {
                    p.muted { "The history is incomplete: a node does not respond or has no room for it." }
                }
                div.charts {
                    @for (series, values) in series.iter().zip(&history.columns) {
                        (chart(*series, &history, values))
                    }
                }
            }
        }
    }
}

fn describe(series: Series) -> (&'static str, fn(f64) -> String) {
    match series {
        Series::RecordsIn => ("Records in", format::rate),
        Series::BytesIn => ("Bytes in", format::byte_rate),
        Series::BytesOut => ("Bytes out", format::byte_rate),
        Series::SizeBytes => ("Size", format::bytes),
        Series::Lag => ("Lag in records", format::amount),
        Series::LagSeconds => ("Lag in time", format::seconds),
        Series::ProduceP99Seconds => ("Produce p99", format::seconds),
        Series::SyncP99Seconds => ("Sync p99", format::seconds),
        Series::ProcessorCores => ("Processor", |cores| format!("{cores:.2} cores")),
        Series::MemoryBytes => ("Memory", format::bytes),
        Series::DiskFreeBytes => ("Free disk space", format::bytes),
        Series::Unspecified => ("Value", format::amount),
    }
}

fn chart(series: Series, history: &History, values: &[f32]) -> Markup {
    let (title, unit) = describe(series);
    let Some(first) = values.iter().position(|value| !value.is_nan()) else {
        return html! { figure { figcaption { (title) } p.muted { "No values yet" } } };
    };
    let first = first.min(values.len().saturating_sub(MIN_VALUES));
    let values = &values[first..];
    let time = |index| history.start_ms + (first + index) as i64 * i64::from(history.interval_ms);
    let maximum = |values: &[f32]| f64::from(values.iter().copied().fold(f32::NAN, f32::max));
    let period = values.len().div_ceil(PERIODS);
    let periods = values.chunks(period).map(maximum).enumerate();
    let periods: Vec<_> = periods.filter(|(_, value)| !value.is_nan()).collect();
    let width = WIDTH * period as f64 / values.len() as f64;
    let (line, area) = paths(values, maximum(values));
    let span = format::seconds((time(values.len()) - time(0)) as f64 / 1000.0);
    let rows = html! {
        @for (index, value) in periods.iter().rev() {
            tr { td { (format::time(time(index * period))) } td.number { (unit(*value)) } }
        }
    };
    html! {
        figure {
            figcaption { (title) span.muted { "max " (unit(maximum(values))) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(title) {
                path.area d=(area) {}
                path.line d=(line) {}
                @for (index, value) in &periods {
                    rect x=(format!("{:.0}", *index as f64 * width)) width=(format!("{width:.0}")) height=(HEIGHT) {
                        title { (unit(*value)) }
                    }
                }
            }
            p.axis { span { (span) " ago" } span { "now" } }
            details {
                summary { "Values" }
                (table(title, &[text("From"), number("Maximum")], rows))
            }
        }
    }
}

/// Returns the outline and the filled area. Times without a value are gaps.
fn paths(values: &[f32], maximum: f64) -> (String, String) {
    let step = WIDTH / values.len() as f64;
    let (mut line, mut area, mut start) = (String::new(), String::new(), 0);
    for run in values.split(|value| value.is_nan()) {
        let mut points = String::new();
        for (index, value) in (start..).zip(run) {
            let y =
                HEIGHT - 1.0 - (HEIGHT - 6.0) * f64::from(*value) / maximum.max(f64::MIN_POSITIVE);
            if index == start {
                let _ = write!(points, "{:.1} {y:.1}", index as f64 * step);
            }
            let _ = write!(points, " {:.1} {y:.1}", (index + 1) as f64 * step);
        }
        if !run.is_empty() {
            let _ = write!(line, "M{points}");
            let _ = write!(area, "M{points}V{HEIGHT}H{:.1}Z", start as f64 * step);
        }
        start += run.len() + 1;
    }
    (line, area)
}
