//! The frame around each page, and the parts that many pages share.

use axum::response::Html;
use maud::{DOCTYPE, Markup, html};
use quipu_client::{Outcome, monitor::Coverage};

use super::format::AT_LEAST;
use crate::{
    config::Mode,
    error::{Error, Result},
    visit::Visit,
};

pub(super) type Page = Result<Html<String>>;

const SECTIONS: &[(&str, &str)] = &[
    ("/", "Overview"),
    ("/topics", "Topics"),
    ("/schemas", "Schemas"),
    ("/groups", "Groups"),
    ("/queues", "Queues"),
    ("/amqp", "AMQP"),
    ("/keyspace", "Redis"),
    ("/subscriptions", "Webhooks"),
    ("/dead-letters", "Dead letters"),
    ("/transactions", "Transactions"),
    ("/clients", "Clients"),
    ("/users", "Users"),
    ("/nodes", "Nodes"),
    ("/bucket", "Bucket"),
    ("/mirrors", "Mirrors"),
];

/// `section` is the address of the current entry of the navigation.
pub(super) fn page(visit: &Visit, section: &str, title: &str, content: Markup) -> Page {
    let note = html! {
        @if let Some(user) = &visit.user { span { (user.name()) } }
        @if !visit.allows(Mode::Full) {
            span title="Start the node with --console full to make changes" { "Read-only" }
        }
        span #release title="The release of the node that serves this page" { "Quipu " (visit.console.release) }
    };
    Ok(Html(frame(section, title, note, content).into_string()))
}

pub(crate) fn error(error: &Error, is_change: bool) -> Markup {
    let content = html! {
        p.notice.bad role="alert" { (error.message) }
        @if is_change && error.outcome == Outcome::Indefinite {
            p { "A change may have taken effect despite this error. Check before you repeat it." }
        }
    };
    let title = error.status.canonical_reason().unwrap_or("Error");
    frame("", title, html! {}, content)
}

fn frame(section: &str, title: &str, note: Markup, content: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Quipu" }
                link rel="icon" href="/static/icon.svg";
                link rel="stylesheet" href="/static/app.css";
                script type="module" src="/static/app.js" {}
            }
            body {
                a.skip href="#main" { "Skip to content" }
                header {
                    a.brand href="/" { img src="/static/icon.svg" alt="" width="24" height="24"; "Quipu" }
                    nav aria-label="Sections" {
                        @for &(href, name) in SECTIONS {
                            a href=(href) aria-current=[(href == section).then_some("page")] { (name) }
                        }
                    }
                    div.switches {
                        (note)
                        button #zone type="button" hidden {}
                        button #theme type="button" hidden {}
                        button #updates type="button" hidden {}
                    }
                }
                main #main {
                    h1 { (title) }
                    p #stale .notice.bad role="alert" hidden {}
                    (content)
                }
            }
        }
    }
}

/// Marks a part that the page replaces every few seconds. `id` must be unique on the page.
pub(super) fn live(id: &str, content: Markup) -> Markup {
    html! { div id=(id) data-live { (content) } }
}

pub(super) fn missing_nodes(nodes: &[u64]) -> Markup {
    html! {
        @for node in nodes {
            p.notice.bad {
                a href="/nodes" { "Node " (node) } " does not respond. "
                "The figures lack the partitions and groups that it still leads."
            }
        }
    }
}

/// Says that a list is empty, as far as that is known. `noun` is plural.
pub(super) fn nothing(coverage: Coverage, noun: &str) -> Markup {
    html! {
        @match coverage {
            Coverage::Whole => { "There are no " (noun) "." },
            Coverage::Hidden => { "Your rights show you no " (noun) ". There may be some that you may not see." },
            Coverage::Partial => { "It is unknown whether there are " (noun) ", because a node or a leader does not respond." },
        }
    }
}

/// A broker does not say whether it has left out what a user may not describe.
pub(super) fn rights_note(visit: &Visit) -> Markup {
    html! {
        @if let Some(user) = &visit.user { p.muted { "This shows only what " (user.name()) " may describe." } }
    }
}

pub(super) fn figures(figures: &[(&str, String)]) -> Markup {
    html! {
        dl.figures {
            @for (name, value) in figures {
                div {
                    dt { (name) }
                    dd { @if let Some(rest) = value.strip_prefix(AT_LEAST) { small { (AT_LEAST) } (rest) } @else { (value) } }
                }
            }
        }
    }
}

/// A form that leads to the confirmation of a change. It is left out if changes are not allowed.
pub(super) fn change_form(visit: &Visit, hidden: &[(&str, &str)], controls: Markup) -> Markup {
    html! {
        @if visit.allows(Mode::Full) {
            form.controls method="post" action="/change" {
                @for (name, value) in hidden { input type="hidden" name=(name) value=(value); }
                (controls)
            }
        }
    }
}

/// A [`change_form`] that is folded away under a title.
pub(super) fn action(
    visit: &Visit,
    title: &str,
    hidden: &[(&str, &str)],
    controls: Markup,
) -> Markup {
    html! {
        @if visit.allows(Mode::Full) {
            details.action {
                summary { (title) }
                (change_form(visit, hidden, html! { (controls) button.primary { "Review" } }))
            }
        }
    }
}

pub(super) fn commands(text: &str) -> Markup {
    html! { pre.command { code { (text) } } }
}
