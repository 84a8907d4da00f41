//! Filters, sorts and pages the rows of a list.

use std::num::NonZeroUsize;

use quipu_client::monitor::Coverage;
use serde::Serialize;

use crate::{
    error::{Error, Result},
    params::Params,
};

/// Browsers need seconds to lay out thousands of rows.
pub(crate) const PAGE_ROWS: usize = 100;

/// A figure by which rows can be sorted, with its name in the field `sort`.
pub(crate) type SortKey<T> = (&'static str, fn(&T) -> f64);

pub(crate) trait Row: Sized + 'static {
    const SORT_KEYS: &[SortKey<Self>] = &[];
    /// The order if the request names none. A leading `-` reverses an order.
    const DEFAULT_SORT: &str = "name";

    fn name(&self) -> &str;
}

/// One page of a list.
#[derive(Debug, Serialize)]
pub(crate) struct Listing<T> {
    pub(crate) items: Vec<T>,
    /// The number of rows that match the filter.
    pub(crate) total: usize,
    /// From 1.
    pub(crate) page: usize,
    pub(crate) sort: String,
    /// The nodes whose figures are missing.
    pub(crate) missing_nodes: Vec<u64>,
    /// Whether rows can be missing.
    #[serde(skip)]
    pub(crate) coverage: Coverage,
}

impl<T: Row> Listing<T> {
    /// Applies the fields `q`, `sort` and `page`.
    pub(crate) fn new(rows: Vec<T>, missing_nodes: &[u64], params: &Params) -> Result<Self> {
        Self::with_aliases(rows, missing_nodes, params, |_| None)
    }

    /// Like [`Self::new`]. The filter also finds a row by its second name.
    pub(crate) fn with_aliases<'a>(
        mut rows: Vec<T>,
        missing_nodes: &[u64],
        params: &Params,
        alias: impl Fn(&T) -> Option<&'a str>,
    ) -> Result<Self> {
        if let Some(filter) = params.get("q").map(str::to_lowercase) {
            let is_found = |name: &str| name.to_lowercase().contains(&filter);
            rows.retain(|row| is_found(row.name()) || alias(row).is_some_and(is_found));
        }
        let sort = params.get("sort").unwrap_or(T::DEFAULT_SORT);
        let column = sort.trim_start_matches('-');
        let figure = T::SORT_KEYS.iter().find(|(name, _)| *name == column);
        if figure.is_none() && column != "name" {
            let names: String = T::SORT_KEYS.iter().flat_map(|it| [", ", it.0]).collect();
            return Err(Error::invalid(format_args!(
                "the list cannot be sorted by {column:?}: use name{names}"
            )));
        }
        rows.sort_by(|a, b| {
            let by_name = || a.name().cmp(b.name());
            let order = figure.map_or_else(by_name, |(_, key)| key(a).total_cmp(&key(b)));
            match sort.starts_with('-') {
                true => order.reverse().then_with(by_name),
                false => order.then_with(by_name),
            }
        });
        let total = rows.len();
        let page = params.parse("page")?.map_or(1, NonZeroUsize::get);
        let rows = rows.into_iter().skip((page - 1).saturating_mul(PAGE_ROWS));
        Ok(Self {
            items: rows.take(PAGE_ROWS).collect(),
            total,
            page,
            sort: sort.to_owned(),
            missing_nodes: missing_nodes.to_vec(),
            coverage: Coverage::Whole,
        })
    }

    pub(crate) fn covering(self, coverage: Coverage) -> Self {
        Self { coverage, ..self }
    }
}
