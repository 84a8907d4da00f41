//! Gives stored rows the types of wider columns.

use std::sync::Arc;

use arrow_array::{
    Array, ArrayRef, BinaryArray, ListArray, StructArray,
    cast::AsArray,
    new_null_array,
    types::{Date32Type, Decimal128Type, Float64Type, Int32Type, Int64Type},
};
use arrow_schema::{DataType, Field};
use chrono::NaiveDate;

use crate::{
    column::{Column, Tally},
    names::path_of,
    notation::Notation,
    object::parser,
    schema::{Scalar, Type},
};

/// A stored value does not fit the new type of its column.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("the column {column:?} has a value that its new type does not hold")]
pub struct Unfit {
    /// The path of the column.
    pub column: String,
}

/// Converts an array without changing a value. The members of structs are found by their names, and
/// missing ones are null.
///
/// # Errors
/// Returns the first column with a value that its new type does not hold.
pub fn convert(
    array: &ArrayRef,
    wanted: &DataType,
    notation: &Notation,
) -> Result<ArrayRef, Unfit> {
    let converted: Option<ArrayRef> = match (array.data_type(), wanted) {
        (stored, _) if stored == wanted => Some(Arc::clone(array)),
        _ if array.null_count() == array.len() => Some(new_null_array(wanted, array.len())),
        (DataType::Struct(_), DataType::Struct(fields)) => {
            let member = |field: &Arc<Field>| match array.as_struct().column_by_name(field.name()) {
                None => Ok(new_null_array(field.data_type(), array.len())),
                Some(member) => {
                    convert(member, field.data_type(), notation).map_err(|inner| Unfit {
                        column: match inner.column.is_empty() {
                            true => field.name().clone(),
                            false => path_of(field.name(), &inner.column),
                        },
                    })
                }
            };
            let members = fields.iter().map(member).collect::<Result<_, _>>()?;
            let converted = StructArray::try_new(fields.clone(), members, array.nulls().cloned());
            converted.ok().map(|it| Arc::new(it) as _)
        }
        (DataType::List(_), DataType::List(item)) => {
            let (_, offsets, items, nulls) = array.as_list::<i32>().clone().into_parts();
            let items = convert(&items, item.data_type(), notation)?;
            let converted = ListArray::try_new(Arc::clone(item), offsets, items, nulls);
            converted.ok().map(|it| Arc::new(it) as _)
        }
        (DataType::Utf8, DataType::Binary) => Some(Arc::new(BinaryArray::from(
            array.as_string::<i32>().clone(),
        ))),
        _ => scalars(array, wanted, notation),
    };
    converted.ok_or_else(Unfit::default)
}

/// Reads each value as that of a new record, so that old and new rows agree.
fn scalars(array: &ArrayRef, wanted: &DataType, notation: &Notation) -> Option<ArrayRef> {
    let scalar = match wanted {
        DataType::Boolean => Scalar::Boolean,
        DataType::Int64 => Scalar::Integer,
        DataType::Float64 => Scalar::Float,
        DataType::Date32 => Scalar::Date,
        DataType::Timestamp(..) => Scalar::Timestamp,
        DataType::Utf8 if *array.data_type() != DataType::Date32 => Scalar::Json,
        DataType::Decimal128(precision, scale) => {
            Scalar::decimal((*precision).into(), (*scale).try_into().ok()?)?
        }
        _ => return None,
    };
    let mut column = Column::new(&Type::Scalar(scalar));
    for row in 0..array.len() {
        match array.is_null(row) {
            true => column.push_null(),
            false => column.push(
                &mut parser(&json_of(array, row)?),
                notation,
                &mut Tally::default(),
            )?,
        }
    }
    Some(column.finish())
}

fn json_of(array: &ArrayRef, row: usize) -> Option<String> {
    Some(match array.data_type() {
        DataType::Boolean => array.as_boolean().value(row).to_string(),
        DataType::Int32 => array.as_primitive::<Int32Type>().value(row).to_string(),
        DataType::Int64 => array.as_primitive::<Int64Type>().value(row).to_string(),
        DataType::Float64 => array
            .as_primitive::<Float64Type>()
            .value(row)
            .to_string()
            .replace("inf", "Infinity"),
        DataType::Decimal128(..) => array.as_primitive::<Decimal128Type>().value_as_string(row),
        DataType::Date32 => {
            let days = array.as_primitive::<Date32Type>().value(row);
            format!("\"{}\"", NaiveDate::from_epoch_days(days)?)
        }
        DataType::Utf8 => serde_json::json!(array.as_string::<i32>().value(row)).to_string(),
        _ => return None,
    })
}
