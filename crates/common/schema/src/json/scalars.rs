//! The rules for constants, numbers and strings.

use serde_json::Value;

use super::{
    goal::Case,
    model::{Bound, Constant, Plain, Types},
};
use crate::{proof::Examined, work::TooComplex};

/// From here on, a double cannot tell an integer from its neighbours.
const MAX_EXACT_INTEGER: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Compares with a writer that lists its values.
pub(super) fn constants(
    case: &mut Case<'_>,
    read: &Plain,
    written: &Plain,
    constants: &[Constant],
) -> Examined {
    for constant in constants {
        case.proof.work.spend(constant.text.len())?;
        if !case.goal.types.overlaps(Types::of(&constant.value)) {
            continue;
        }
        let is_read =
            accepts(case, read, constant)?.unwrap_or_else(|| read.pattern == written.pattern);
        if !is_read && accepts(case, written, constant)? != Some(false) {
            case.lacks(
                "",
                "ENUM_NARROWED",
                &format_args!("the value {}", constant.text),
            )?;
        }
    }
    Ok(())
}

/// Ignores the content of arrays and objects. Returns `None` if only the pattern is in doubt.
pub(super) fn accepts(
    case: &mut Case<'_>,
    schema: &Plain,
    constant: &Constant,
) -> Result<Option<bool>, TooComplex> {
    let mut fits = schema.types.overlaps(Types::of(&constant.value)) && schema.lists(constant);
    if let Some(number) = constant.value.as_f64() {
        let is_within = |bound: Option<Bound>, limit| {
            bound.is_none_or(|it| {
                Bound {
                    limit,
                    is_inclusive: true,
                } <= it
            })
        };
        fits &= is_within(schema.lower, -number)
            && is_within(schema.upper, number)
            && schema.multiple_of.is_none_or(|it| divides(it, number));
    }
    if let Value::String(text) = &constant.value {
        let length = text.chars().count();
        fits &= schema.length.min <= length && schema.length.max.is_none_or(|it| length <= it);
        if fits && let Some(pattern) = &schema.pattern {
            return case.matches(pattern, text);
        }
    }
    Ok(Some(fits))
}

/// Compares with a writer that does not list its values.
pub(super) fn ranges(case: &mut Case<'_>, read: &Plain, written: &Plain) -> Examined {
    let types = case.goal.types;
    if read.values.is_some() {
        if types.overlaps(Types::NUMBER | Types::STRING | Types::ARRAY | Types::OBJECT) {
            return case.lacks("", "ENUM_NARROWED", &"values outside the enum");
        }
        let all = [Value::Null, false.into(), true.into()].map(|it| Constant::new(&it));
        return constants(case, read, written, &all);
    }
    if types.overlaps(Types::NUMBER) {
        numbers(case, read, written)?;
    }
    if types.overlaps(Types::STRING) {
        case.count("characters", read.length, written.length)?;
        case.proof
            .work
            .spend(read.pattern.as_ref().map_or(0, String::len))?;
        if let Some(pattern) = &read.pattern
            && read.pattern != written.pattern
        {
            let message = format!("only {} demands the pattern {pattern:?}", case.roles.reader);
            case.proof.refuse("", "PATTERN_CHANGED", &message)?;
        }
    }
    Ok(())
}

fn numbers(case: &mut Case<'_>, read: &Plain, written: &Plain) -> Examined {
    let is_integer = !case.goal.types.overlaps(Types::FRACTION);
    let tighten = |bound: Bound| match bound {
        _ if !is_integer || bound.limit.abs() >= MAX_EXACT_INTEGER => bound,
        Bound {
            limit,
            is_inclusive: true,
        } => Bound {
            limit: limit.floor(),
            is_inclusive: true,
        },
        Bound { limit, .. } => Bound {
            limit: limit.ceil() - 1.0,
            is_inclusive: true,
        },
    };
    let sides = [
        (read.lower, written.lower, "<", -1.0),
        (read.upper, written.upper, ">", 1.0),
    ];
    for (read, written, beyond, sign) in sides {
        if let Some(read) = read
            && written.is_none_or(|it| tighten(it) > tighten(read))
        {
            let or_equal = if read.is_inclusive { "" } else { "=" };
            let numbers = format!("numbers {beyond}{or_equal} {}", sign * read.limit);
            case.lacks("", "RANGE_NARROWED", &numbers)?;
        }
    }
    let mut steps = written
        .multiple_of
        .into_iter()
        .chain(is_integer.then_some(1.0));
    if let Some(divisor) = read.multiple_of
        && !steps.any(|step| divides(divisor, step))
    {
        let numbers = format!("numbers that are not multiples of {divisor}");
        case.lacks("", "MULTIPLE_OF_CHANGED", &numbers)?;
    }
    Ok(())
}

/// Calculates with the decimal digits, because 0.1 does not divide 0.3 as a binary fraction.
fn divides(divisor: f64, number: f64) -> bool {
    let Some((divisor, number)) = Decimal::of(divisor).zip(Decimal::of(number)) else {
        return false;
    };
    // The digits of a double have the factors 2 and 5 less often than this.
    let shift = (number.exponent - divisor.exponent).min(64);
    let rest = (0..shift).fold(number.digits, |rest, _| rest % divisor.digits * 10);
    number.digits == 0 || shift >= 0 && rest.is_multiple_of(divisor.digits)
}

/// The size of a number, as `digits * 10^exponent`. The digits do not end with a zero.
struct Decimal {
    digits: u64,
    exponent: i32,
}

impl Decimal {
    fn of(number: f64) -> Option<Self> {
        let text = format!("{:e}", number.abs());
        let (digits, exponent) = text.split_once('e')?;
        let digits = digits.replace('.', "");
        Some(Self {
            exponent: exponent.parse::<i32>().ok()? + 1 - digits.len() as i32,
            digits: digits.parse().ok()?,
        })
    }
}
