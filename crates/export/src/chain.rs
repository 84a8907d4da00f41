//! The Parquet files of one partition in one lane. Each is named by its first position.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use anyhow::{Context, Result};
use arrow_schema::{DataType, Fields};
use futures::{StreamExt, TryStreamExt, stream};
use parquet::arrow::parquet_to_arrow_schema;
use quipu_client::Offset;
use quipu_model::units::parse_digits;

use crate::{
    file::{Footer, invalid},
    history::Lane,
    store::Store,
    stored::StoredFile,
};

const NAME_DIGITS: usize = 20;
const PARALLEL_READS: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub(crate) store: Store,
    pub(crate) partition: u32,
    pub(crate) lane: Lane,
}

/// The footers of files by their first positions.
pub(crate) type Links = BTreeMap<Offset, Footer>;

#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) links: Links,
    /// The files in which a column has an earlier type.
    pub(crate) narrow: Vec<Offset>,
}

impl Survey {
    /// Returns the ranges without a file, between the oldest and the newest one.
    pub(crate) fn holes(&self) -> Vec<Range<Offset>> {
        let pairs = self.links.values().zip(self.links.keys().skip(1));
        pairs
            .map(|(earlier, next)| earlier.end..*next)
            .filter(|it| !it.is_empty())
            .collect()
    }
}

impl Chain {
    /// PyArrow would skip a directory that is called `_partition=…`.
    fn directory(&self) -> String {
        format!("partition={}", self.partition)
    }

    fn suffix(&self) -> String {
        match self.lane {
            Lane::MAIN => ".parquet".to_owned(),
            Lane(number) => format!(".backfill-{number}.parquet"),
        }
    }

    pub(crate) fn file(&self, start: Offset) -> StoredFile {
        let path = format!(
            "{}/{:0NAME_DIGITS$}{}",
            self.directory(),
            start.get(),
            self.suffix()
        );
        StoredFile {
            store: self.store.clone(),
            path,
        }
    }

    /// Returns the first positions of the files that start at `from` or later, in order.
    pub(crate) async fn list(&self, from: Offset) -> Result<Vec<Offset>> {
        let (first, suffix) = (format!("{:0NAME_DIGITS$}", from.get()), self.suffix());
        let names = self.store.list(&self.directory(), &first).await?;
        let digits = names.iter().filter_map(|it| it.strip_suffix(&suffix));
        let starts = digits
            .filter(|it| it.len() == NAME_DIGITS)
            .filter_map(parse_digits);
        let mut starts: Vec<_> = starts.map(Offset::new).filter(|it| *it >= from).collect();
        starts.sort_unstable();
        starts.dedup();
        Ok(starts)
    }

    /// Returns the footer and the columns of a file, if it exists.
    pub(crate) async fn read(&self, start: Offset) -> Result<Option<(Footer, Fields)>> {
        let file = self.file(start);
        let Some(metadata) = file.footer().await? else {
            return Ok(None);
        };
        let parsed = metadata.map_err(anyhow::Error::from).and_then(|metadata| {
            let schema = parquet_to_arrow_schema(metadata.file_metadata().schema_descr(), None)?;
            Ok((Footer::parse(&metadata, start)?, schema.fields))
        });
        parsed
            .map(Some)
            .with_context(|| invalid(&self.store, &file.path))
    }

    /// Finds all files. `known` has closed ones that match `columns`, whose footers are not read.
    pub(crate) async fn survey(&self, known: &Links, columns: &Fields) -> Result<Survey> {
        let mut survey = Survey::default();
        let (old, mut unread): (Vec<_>, Vec<_>) = self
            .list(Offset::ZERO)
            .await?
            .into_iter()
            .partition(|it| known.contains_key(it));
        survey.links.extend(old.iter().map(|it| (*it, known[it])));
        let mut tried = BTreeSet::new();
        loop {
            let reads = unread
                .into_iter()
                .map(async |it| anyhow::Ok((it, self.read(it).await?)));
            let mut found = stream::iter(reads).buffered(PARALLEL_READS);
            while let Some((start, file)) = found.try_next().await? {
                if let Some((footer, fields)) = file {
                    survey.links.insert(start, footer);
                    survey
                        .narrow
                        .extend(differs(&fields, columns).then_some(start));
                }
            }
            // A listing can miss a file that is created or replaced meanwhile.
            unread = survey.holes().iter().map(|it| it.start).collect();
            unread.retain(|it| tried.insert(*it));
            if unread.is_empty() {
                return Ok(survey);
            }
        }
    }
}

/// Returns whether a column that both have differs in its type.
fn differs(stored: &Fields, wanted: &Fields) -> bool {
    fn types(stored: &DataType, wanted: &DataType) -> bool {
        match (stored, wanted) {
            (DataType::Struct(stored), DataType::Struct(wanted)) => differs(stored, wanted),
            (DataType::List(stored), DataType::List(wanted)) => {
                types(stored.data_type(), wanted.data_type())
            }
            _ => stored != wanted,
        }
    }
    stored.iter().any(|it| {
        wanted
            .find(it.name())
            .is_some_and(|(_, wanted)| types(it.data_type(), wanted.data_type()))
    })
}
