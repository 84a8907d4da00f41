//! The rules for arrays and objects.

use super::{
    goal::{Case, Goal},
    model::{ANYTHING, Array, Constant, Count, Id, NOTHING, Object, Types},
    scalars,
};
use crate::{
    proof::{Examined, Roles},
    work::TooComplex,
};

pub(super) fn arrays(case: &mut Case<'_>, read: &Array, written: &Array) -> Examined {
    let declared = (written.rest == NOTHING).then_some(written.prefix.len());
    let max = written.count.max.into_iter().chain(declared).min();
    case.count(
        "items",
        read.count,
        Count {
            max,
            ..written.count
        },
    )?;
    if read.is_unique && !written.is_unique && max.is_none_or(|it| it > 1) {
        case.lacks("", "UNIQUE_ITEMS_ADDED", &"equal items")?;
    }
    let longest = read.prefix.len().max(written.prefix.len());
    for at in (0..=longest).take(max.unwrap_or(usize::MAX)) {
        let item = |array: &Array| array.prefix.get(at).copied().unwrap_or(array.rest);
        let step = if at < longest {
            format!("[{at}]")
        } else {
            "[]".into()
        };
        case.require(&step, item(read), item(written))?;
    }
    Ok(())
}

pub(super) fn objects(case: &mut Case<'_>, read: &Object, written: &Object) -> Examined {
    let declared = is_closed(written).then_some(written.properties.len());
    let count = Count {
        min: written.count.min.max(written.required.len()),
        max: written.count.max.into_iter().chain(declared).min(),
    };
    case.count("properties", read.count, count)?;
    for name in &read.required {
        case.proof.work.spend(name.len())?;
        if !written.required.contains(name) && !read.with_default.contains(name) {
            let message = format!(
                "only {} requires the property, and has no default for it",
                case.roles.reader
            );
            case.proof
                .refuse(name, "REQUIRED_PROPERTY_ADDED", &message)?;
        }
    }
    let removed = written
        .properties
        .keys()
        .filter(|it| !read.properties.contains_key(*it));
    for name in read.properties.keys().chain(removed) {
        property(case, name, read, written)?;
    }
    undeclared_properties(case, read, written)?;
    names(case, read.names, written)?;
    dependencies(case, read, written)
}

fn is_closed(object: &Object) -> bool {
    object.rest == NOTHING && object.patterns.is_empty()
}

/// The schemas that apply to a property.
#[derive(Default)]
struct Applying {
    surely: Vec<Id>,
    /// These depend on a pattern that cannot be evaluated.
    possibly: Vec<Id>,
}

/// `other` is the object on the other side. A pattern that both have is compared by itself.
fn applying(
    case: &mut Case<'_>,
    name: &str,
    object: &Object,
    other: &Object,
) -> Result<Applying, TooComplex> {
    let (mut schemas, mut is_sure) = (Applying::default(), true);
    schemas.surely.extend(object.properties.get(name));
    for (pattern, schema) in &object.patterns {
        match case.matches(pattern, name)? {
            Some(true) => schemas.surely.push(*schema),
            Some(false) => {}
            None => {
                is_sure = false;
                schemas
                    .possibly
                    .extend((!other.patterns.contains_key(pattern)).then_some(schema));
            }
        }
    }
    match schemas.surely[..] {
        [] if is_sure => schemas.surely.push(object.rest),
        [] => schemas.possibly.push(object.rest),
        _ => {}
    }
    Ok(schemas)
}

fn property(case: &mut Case<'_>, name: &str, read: &Object, written: &Object) -> Examined {
    let Roles { reader, writer } = case.roles;
    let sources = applying(case, name, written, read)?.surely;
    let (&source, others) = sources.split_first().unwrap_or((&ANYTHING, &[]));
    let is_open = sources == [ANYTHING] && !written.properties.contains_key(name);
    let is_written = sources
        .iter()
        .all(|it| case.writer.types(*it) != Types::NONE);
    let Applying { surely, possibly } = applying(case, name, read, written)?;
    for target in surely.into_iter().chain(possibly) {
        if is_written && is_closed(read) && !read.properties.contains_key(name) {
            case.lacks(
                name,
                "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL",
                &"the property",
            )?;
        } else if is_open && case.reader.types(target) != Types::ALL {
            let message = format!(
                "{reader} restricts the property, but {writer} allows any value for it, because \
                 it lacks \"additionalProperties\": false"
            );
            case.proof
                .refuse(name, "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL", &message)?;
        } else {
            let others: Vec<_> = others.iter().map(|it| case.pair(target, *it)).collect();
            case.proof
                .require_any(name, case.pair(target, source), &others)?;
        }
    }
    Ok(())
}

/// Two different patterns can match the same name.
fn undeclared_properties(case: &mut Case<'_>, read: &Object, written: &Object) -> Examined {
    for (pattern, target) in &read.patterns {
        let step = format!("/{pattern}/");
        match written.patterns.get(pattern) {
            Some(source) => case.require(&step, *target, *source)?,
            None => {
                let mut sources = written.patterns.values().chain([&written.rest]);
                sources.try_for_each(|source| case.require(&step, *target, *source))?;
            }
        }
    }
    for (pattern, source) in &written.patterns {
        if !read.patterns.contains_key(pattern) {
            case.require(&format!("/{pattern}/"), read.rest, *source)?;
        }
    }
    if (read.rest, written.rest) == (NOTHING, ANYTHING) {
        return case.lacks(
            "",
            "ADDITIONAL_PROPERTIES_REMOVED",
            &"additional properties",
        );
    }
    case.require("*", read.rest, written.rest)
}

fn names(case: &mut Case<'_>, read: Id, written: &Object) -> Examined {
    if read == ANYTHING {
        return Ok(());
    }
    if is_closed(written)
        && let Some(read) = case.reader.plain(read)
    {
        let mut accepts_all = true;
        for name in written.properties.keys() {
            let name = Constant::new(&name.as_str().into());
            accepts_all &= scalars::accepts(case, read, &name)? == Some(true);
        }
        if accepts_all {
            return Ok(());
        }
    }
    let goal = Goal {
        types: Types::STRING,
        ..case.pair(read, written.names)
    };
    case.proof.require("(propertyNames)", goal)
}

fn dependencies(case: &mut Case<'_>, read: &Object, written: &Object) -> Examined {
    for (name, target) in &read.dependencies {
        case.proof
            .work
            .spend((name.len() + 1) * (written.dependencies.len() + 1))?;
        if is_closed(written) && !written.properties.contains_key(name) {
            continue;
        }
        let goal = |source| Goal {
            types: Types::OBJECT,
            ..case.pair(*target, source)
        };
        let sources = written.dependencies.iter().filter(|it| it.0 == *name);
        let goals: Vec<_> = sources
            .map(|it| it.1)
            .chain([case.goal.writer])
            .map(goal)
            .collect();
        case.proof
            .require_any(&format!("(with {name})"), goals[0], &goals[1..])?;
    }
    Ok(())
}
