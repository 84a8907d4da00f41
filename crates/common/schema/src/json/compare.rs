//! Decides whether a schema accepts all values of another. A change without a proof is refused.

use super::{
    containers,
    goal::{Case, Goal},
    model::{ANYTHING, Constant, Id, Model, Node, Opaque, Plain, Types},
    patterns::Patterns,
    scalars,
};
use crate::proof::{Examined, Incompatibility, Proof, Roles};

pub(crate) fn compare(reader: &Model, writer: &Model, roles: Roles) -> Vec<Incompatibility> {
    let mut patterns = Patterns::default();
    let root = Goal {
        reader: reader.root,
        writer: writer.root,
        ..Goal::default()
    };
    Proof::search("$", root, &mut |proof, mut goal| {
        let (reader, writer, roles) = match goal.is_swapped {
            false => (reader, writer, roles),
            true => (writer, reader, roles.swapped()),
        };
        goal.reader = reader.resolve(goal.reader);
        goal.writer = writer.resolve(goal.writer);
        goal.types = goal.types & writer.types(goal.writer);
        examine(&mut Case {
            goal,
            reader,
            writer,
            roles,
            proof,
            patterns: &mut patterns,
        })
    })
}

fn examine(case: &mut Case<'_>) -> Examined {
    let goal = case.goal;
    if goal.reader == ANYTHING || goal.types == Types::NONE {
        return Ok(());
    }
    match (
        &case.reader.nodes[goal.reader],
        &case.writer.nodes[goal.writer],
    ) {
        (Node::All(parts), _) => (0..).zip(parts).try_for_each(|(near, &reader)| {
            case.proof.require(
                "",
                Goal {
                    reader,
                    near,
                    ..goal
                },
            )
        }),
        (
            read,
            Node::Any {
                branches,
                is_exclusive,
            },
        ) => {
            let goal = Goal {
                is_exclusive: goal.is_exclusive || *is_exclusive,
                ..goal
            };
            if !goal.is_exclusive && branches.len() > 1 {
                exclusiveness(case, read)?;
            }
            (0..).zip(branches).try_for_each(|(near, &writer)| {
                case.proof.require(
                    "",
                    Goal {
                        writer,
                        near,
                        ..goal
                    },
                )
            })
        }
        (Node::Any { branches, .. }, Node::Plain(written)) => union(case, branches, written),
        (Node::Any { branches, .. }, Node::All(parts)) => choose(case, branches, parts),
        (Node::Any { branches, .. }, _) => choose(case, branches, &[]),
        (_, Node::All(parts)) => choose(case, &[], parts),
        (Node::Plain(read), Node::Plain(written)) => plain(case, read, written),
        (Node::Plain(read), _) => plain(case, read, &Plain::default()),
        (Node::Not(read), _) if !case.reader.types(*read).overlaps(goal.types) => Ok(()),
        (Node::Not(read), Node::Not(written)) => case.require_reverse("(not)", *read, *written),
        (Node::Not(_), _) => undecidable(case, "not"),
        (
            Node::Conditional {
                condition,
                outcomes,
            },
            Node::Conditional {
                condition: written,
                outcomes: written_outcomes,
            },
        ) => {
            equivalent(case, "(if)", *condition, *written)?;
            case.require("(then)", outcomes[0], written_outcomes[0])?;
            case.require("(else)", outcomes[1], written_outcomes[1])
        }
        (Node::Conditional { outcomes, .. }, _) => outcomes
            .iter()
            .try_for_each(|&reader| case.proof.require("", Goal { reader, ..goal })),
        (Node::Opaque(read), Node::Opaque(written)) => opaque(case, read, written),
        (Node::Opaque(read), _) => undecidable(case, read.keyword),
    }
}

/// A value can match several branches of an `anyOf`, which a `oneOf` refuses.
fn exclusiveness(case: &mut Case<'_>, read: &Node) -> Examined {
    let Node::Any {
        branches,
        is_exclusive: true,
    } = read
    else {
        return Ok(());
    };
    case.proof.work.spend(size_of_val(branches.as_slice()))?;
    let mut seen = Types::NONE;
    for types in branches.iter().map(|it| case.reader.types(*it)) {
        if seen.overlaps(types) {
            return case.lacks("", "UNION_NARROWED", &"values that match several branches");
        }
        seen = seen | types;
    }
    Ok(())
}

/// Each type and each constant of the writer can have another branch of the reader.
fn union(case: &mut Case<'_>, branches: &[Id], written: &Plain) -> Examined {
    let goal = case.goal;
    match &written.values {
        Some(values) if goal.constant.is_none() => (0..).zip(values).try_for_each(|(at, it)| {
            let types = goal.types & Types::of(&it.value);
            case.proof.require(
                "",
                Goal {
                    constant: Some(at),
                    types,
                    ..goal
                },
            )
        }),
        _ if goal.types.each().count() > 1 => goal
            .types
            .each()
            .try_for_each(|types| case.proof.require("", Goal { types, ..goal })),
        _ => choose(case, branches, &[]),
    }
}

/// Demands that one of the reader's `branches` accepts the writer's values, or that the reader
/// accepts one of the `parts` that all these values satisfy.
fn choose(case: &mut Case<'_>, branches: &[Id], parts: &[Id]) -> Examined {
    let types = parts
        .iter()
        .fold(case.goal.types, |types, it| types & case.writer.types(*it));
    let goal = Goal {
        types,
        near: 0,
        ..case.goal
    };
    let constant = goal
        .constant
        .and_then(|_| constants(goal, case.writer.plain(goal.writer)?)?.first());
    let mut candidates = Vec::new();
    for (at, &reader) in (0_u32..).zip(branches) {
        case.proof
            .work
            .spend(constant.map_or(0, |it| it.text.len()))?;
        let may_accept =
            |it: &Plain| it.types.overlaps(types) && constant.is_none_or(|value| it.lists(value));
        if case.reader.plain(reader).is_none_or(may_accept) {
            candidates.push((at, Goal { reader, ..goal }));
        }
    }
    candidates.extend(
        (0..)
            .zip(parts)
            .map(|(at, &writer)| (at, Goal { writer, ..goal })),
    );
    // Lists mostly keep their order, so this finds the counterpart in a few attempts.
    candidates.sort_by_key(|(at, _)| at.abs_diff(case.goal.near));
    let candidates: Vec<_> = candidates.into_iter().map(|it| it.1).collect();
    match (candidates.split_first(), constant) {
        (Some((first, others)), _) => case.proof.require_any("", *first, others),
        (None, Some(it)) => {
            case.lacks("", "UNION_NARROWED", &format_args!("the value {}", it.text))
        }
        (None, None) => case.lacks("", "UNION_NARROWED", &format_args!("the type {types}")),
    }
}

fn constants(goal: Goal, written: &Plain) -> Option<&[Constant]> {
    let values = written.values.as_deref()?;
    goal.constant
        .map_or(Some(values), |at| values.get(at as usize..=at as usize))
}

fn plain(case: &mut Case<'_>, read: &Plain, written: &Plain) -> Examined {
    let types = case.goal.types;
    if let Some(constants) = constants(case.goal, written) {
        scalars::constants(case, read, written, constants)?;
    } else if types.overlaps(!read.types) {
        let message = case.roles.contrast("the type", &read.types, &written.types);
        return case.proof.refuse("", "TYPE_NARROWED", &message);
    } else {
        scalars::ranges(case, read, written)?;
    }
    if types.overlaps(Types::ARRAY) {
        containers::arrays(case, &read.array, &written.array)?;
    }
    if types.overlaps(Types::OBJECT) {
        containers::objects(case, &read.object, &written.object)?;
    }
    Ok(())
}

fn opaque(case: &mut Case<'_>, read: &Opaque, written: &Opaque) -> Examined {
    case.proof.work.spend(read.literal.len())?;
    if (read.keyword, &read.literal) != (written.keyword, &written.literal) {
        return undecidable(case, read.keyword);
    }
    let step = format!("({})", read.keyword);
    let mut pairs = read.schemas.iter().zip(&written.schemas);
    pairs.try_for_each(|(read, written)| equivalent(case, &step, *read, *written))
}

fn equivalent(case: &mut Case<'_>, step: &str, reader: Id, writer: Id) -> Examined {
    case.require(step, reader, writer)?;
    case.require_reverse(step, reader, writer)
}

fn undecidable(case: &mut Case<'_>, keyword: &str) -> Examined {
    let Roles { reader, writer } = case.roles;
    let message =
        format!("{keyword:?} in {reader} has no equal in {writer}, and may refuse its values");
    case.proof.refuse("", "UNDECIDABLE", &message)
}
