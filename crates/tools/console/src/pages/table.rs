//! Tables, with links that sort and page them.

use maud::{Markup, html};
use quipu_client::monitor::Coverage;

use super::{format, layout};
use crate::{
    listing::{Listing, PAGE_ROWS},
    params::Params,
    visit::Visit,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct Column {
    title: &'static str,
    is_number: bool,
    /// The value of the field `sort` for this column, or empty.
    sort: &'static str,
}

pub(super) const fn text(title: &'static str) -> Column {
    Column {
        title,
        is_number: false,
        sort: "",
    }
}

pub(super) const fn number(title: &'static str) -> Column {
    Column {
        is_number: true,
        ..text(title)
    }
}

impl Column {
    pub(super) const fn by(self, sort: &'static str) -> Self {
        Self { sort, ..self }
    }

    fn heading(self, sorting: Option<(&str, &Params)>) -> Markup {
        let Some((current, params)) = sorting.filter(|_| !self.sort.is_empty()) else {
            return html! { th.number[self.is_number] scope="col" { (self.title) } };
        };
        let descending = format!("-{}", self.sort);
        let (order, next) = match current {
            _ if current == self.sort => (Some("ascending"), &*descending),
            _ if current == descending => (Some("descending"), self.sort),
            _ => (
                None,
                if self.is_number {
                    &*descending
                } else {
                    self.sort
                },
            ),
        };
        html! {
            th.number[self.is_number] scope="col" aria-sort=[order] {
                a href=(params.link_with(&[("sort", next), ("page", "")])) { (self.title) }
            }
        }
    }
}

pub(super) fn table(label: &str, columns: &[Column], rows: Markup) -> Markup {
    sortable(label, columns, None, rows)
}

fn sortable(
    label: &str,
    columns: &[Column],
    sorting: Option<(&str, &Params)>,
    rows: Markup,
) -> Markup {
    html! {
        // The keyboard must be able to scroll a table that is wider than the window.
        div.scroll role="region" aria-label=(label) tabindex="0" {
            table {
                thead { tr { @for column in columns { (column.heading(sorting)) } } }
                tbody { (rows) }
            }
        }
    }
}

/// What stands in place of a list without rows.
pub(super) struct Empty {
    /// What the list has, in the plural.
    pub(super) noun: &'static str,
    /// How the first entry comes about.
    pub(super) hint: Markup,
}

/// A list with a filter for names.
pub(super) fn list<T>(
    visit: &Visit,
    listing: &Listing<T>,
    columns: &[Column],
    row: impl Fn(&T) -> Markup,
    empty: Empty,
) -> Markup {
    let coverage = listing.coverage.hidden_if(visit.user.is_some());
    let empty = html! {
        p { (layout::nothing(coverage, empty.noun)) }
        @if coverage != Coverage::Partial { (empty.hint) }
    };
    html! {
        (filter(&visit.params, &listing.sort))
        (layout::live("list", rows(&visit.params, listing, columns, row, empty)))
        (layout::rights_note(visit))
    }
}

/// The filter of a [`list`].
pub(super) fn filter(params: &Params, sort: &str) -> Markup {
    html! {
        form.controls role="search" {
            label { "Name contains" input type="search" name="q" value=[params.get("q")]; }
            input type="hidden" name="sort" value=(sort);
            button { "Filter" }
        }
    }
}

/// The table of a [`list`], for a part of a page that is already live.
pub(super) fn rows<T>(
    params: &Params,
    listing: &Listing<T>,
    columns: &[Column],
    row: impl Fn(&T) -> Markup,
    empty: Markup,
) -> Markup {
    let rows = html! { @for item in &listing.items { tr { (row(item)) } } };
    html! {
        (layout::missing_nodes(&listing.missing_nodes))
        @if listing.total > 0 {
            @if listing.coverage == Coverage::Partial && listing.missing_nodes.is_empty() {
                p.notice { "This list may be incomplete, because a partition has no leader." }
            }
            (sortable("List", columns, Some((&listing.sort, params)), rows))
            (pager(params, listing.page, listing.total))
        } @else if params.get("q").is_some() && listing.coverage != Coverage::Partial {
            p.empty { "No name contains this text." }
        } @else {
            div.empty { (empty) }
        }
    }
}

/// Shows the page in the field `page` of a long table.
pub(super) fn paged(params: &Params, label: &str, columns: &[Column], rows: Vec<Markup>) -> Markup {
    let page = params.parse("page").ok().flatten().unwrap_or(1);
    let page = page.clamp(1, rows.len().div_ceil(PAGE_ROWS).max(1));
    let shown = rows.iter().skip((page - 1) * PAGE_ROWS).take(PAGE_ROWS);
    html! {
        (table(label, columns, html! { @for row in shown { tr { (row) } } }))
        (pager(params, page, rows.len()))
    }
}

fn pager(params: &Params, page: usize, total: usize) -> Markup {
    let pages = total.div_ceil(PAGE_ROWS);
    html! {
        @if pages > 1 || page > 1 {
            (page_links(params, page, page < pages, &format!(" of {pages} ({} rows)", format::count(total as u64))))
        }
    }
}

pub(super) fn page_links(params: &Params, page: usize, has_more: bool, extent: &str) -> Markup {
    let link = |page: usize| params.link_with(&[("page", &page.to_string())]);
    html! {
        p.controls {
            @if page > 1 { a.button href=(link(page - 1)) { "Previous" } }
            span.muted { "Page " (page) (extent) }
            @if has_more { a.button href=(link(page + 1)) { "Next" } }
        }
    }
}
