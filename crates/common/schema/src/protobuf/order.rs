//! Prints a file with its fields in an order that does not depend on the client that has sent it.

use protox::prost_reflect::{DynamicMessage, Value};

use super::{
    descriptor::{self, Element},
    model::Model,
    print,
};

/// Java prints oneofs after the other fields. With `by_number`, no order of fields counts.
pub(super) fn print_ordered(model: &Model, by_number: bool) -> Result<String, String> {
    let mut file = descriptor::decode(&model.descriptor, model.file.parent_pool())?;
    order_messages(&mut file, "message_type", by_number);
    // The header of a value names its type by a position, which the order of maps can change.
    let positions = model
        .messages()
        .map(|it| format!("{}{:?}", it.name(), it.path()));
    Ok(print::file(&file)? + &positions.collect::<String>())
}

fn order_messages(parent: &mut DynamicMessage, attribute: &str, by_number: bool) {
    for message in list(parent, attribute)
        .iter_mut()
        .filter_map(Value::as_message_mut)
    {
        list(message, "field").sort_by_key(|field| {
            field
                .as_message()
                .map(Element)
                .map(|field| match by_number {
                    true => field.number("number"),
                    false => i32::from(print::oneof_of(field).is_some()),
                })
        });
        order_messages(message, "nested_type", by_number);
    }
}

fn list<'a>(parent: &'a mut DynamicMessage, attribute: &str) -> &'a mut [Value] {
    let value = parent.get_field_by_name_mut(attribute);
    value.and_then(Value::as_list_mut).map_or(&mut [], |it| it)
}
