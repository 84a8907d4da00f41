//! The counts and the bounds of a file's columns, from its footer.

use std::cmp::Ordering;

use parquet::file::{
    metadata::{ColumnChunkMetaData, ParquetMetaData},
    statistics::Statistics,
};

/// One column without members. `None` means unknown.
#[derive(Debug)]
pub(super) struct ColumnStatistics {
    pub(super) id: i32,
    pub(super) bytes: i64,
    pub(super) values: i64,
    pub(super) nulls: Option<i64>,
    pub(super) nans: Option<i64>,
    pub(super) lower: Option<Vec<u8>>,
    pub(super) upper: Option<Vec<u8>>,
}

/// A bound, in a form that compares as the values of its column do.
#[derive(PartialEq, PartialOrd)]
enum Bound<'a> {
    Integer(i128),
    Float(f64),
    Bytes(&'a [u8]),
}

pub(super) fn of_file(footer: &ParquetMetaData) -> Vec<ColumnStatistics> {
    let columns = footer
        .file_metadata()
        .schema_descr()
        .columns()
        .iter()
        .enumerate();
    let columns = columns.filter(|it| it.1.get_basic_info().has_id());
    let of_column = |(at, column): (usize, &parquet::schema::types::ColumnDescPtr)| {
        let chunks: Vec<_> = footer.row_groups().iter().map(|it| it.column(at)).collect();
        let total = |count: fn(&Statistics) -> Option<u64>| {
            chunks
                .iter()
                .map(|it| count(it.statistics()?).map(u64::cast_signed))
                .sum::<Option<i64>>()
        };
        let is_float = column.physical_type() == parquet::basic::Type::DOUBLE;
        let nans = total(Statistics::nan_count_opt).filter(|_| is_float);
        // Some engines sort NaN above all numbers, and none takes bounds for the items of a list.
        let has_bounds = column.max_rep_level() == 0 && (!is_float || nans == Some(0));
        let bound = |side| has_bounds.then(|| extreme(&chunks, side)).flatten();
        ColumnStatistics {
            id: column.get_basic_info().id(),
            bytes: chunks.iter().map(|it| it.compressed_size()).sum(),
            values: chunks.iter().map(|it| it.num_values()).sum(),
            nulls: total(Statistics::null_count_opt),
            nans,
            lower: bound(Ordering::Less),
            upper: bound(Ordering::Greater),
        }
    };
    columns.map(of_column).collect()
}

/// Returns the bound of all chunks on one side, in Iceberg's binary form.
fn extreme(chunks: &[&ColumnChunkMetaData], side: Ordering) -> Option<Vec<u8>> {
    let mut found: Option<(Bound<'_>, &[u8])> = None;
    for chunk in chunks {
        let statistics = chunk.statistics()?;
        if statistics.null_count_opt() == Some(chunk.num_values().unsigned_abs()) {
            continue;
        }
        let bytes = match side {
            Ordering::Less => statistics.min_bytes_opt()?,
            _ => statistics.max_bytes_opt()?,
        };
        let bound = match statistics {
            Statistics::Int32(_) => {
                Bound::Integer(i32::from_le_bytes(bytes.try_into().ok()?).into())
            }
            Statistics::Int64(_) => {
                Bound::Integer(i64::from_le_bytes(bytes.try_into().ok()?).into())
            }
            Statistics::Double(_) => Bound::Float(f64::from_le_bytes(bytes.try_into().ok()?)),
            Statistics::FixedLenByteArray(_) if is_decimal(chunk) => {
                let sign = -i128::from(*bytes.first()? >> 7);
                Bound::Integer(
                    bytes
                        .iter()
                        .fold(sign, |high, low| high << 8 | i128::from(*low)),
                )
            }
            Statistics::Boolean(_) | Statistics::ByteArray(_) => Bound::Bytes(bytes),
            _ => return None,
        };
        if found
            .as_ref()
            .is_none_or(|it| bound.partial_cmp(&it.0) == Some(side))
        {
            found = Some((bound, bytes));
        }
    }
    Some(match found? {
        (Bound::Integer(units), _) if is_decimal(chunks.first()?) => {
            // The fewest bytes of the two's complement, from the highest one.
            let unused = units.leading_zeros().max(units.leading_ones()) - 1;
            units.to_be_bytes()[unused as usize / 8..].to_vec()
        }
        (_, bytes) => bytes.to_vec(),
    })
}

fn is_decimal(chunk: &ColumnChunkMetaData) -> bool {
    chunk.column_descr().converted_type() == parquet::basic::ConvertedType::DECIMAL
}
