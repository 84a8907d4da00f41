use std::{collections::HashMap, fmt::Debug, sync::Arc};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};

use super::{Avro, History};

fn parse(schema: &Json) -> Avro {
    Avro::parse(&[], &schema.to_string()).unwrap()
}

fn record(name: &str, fields: Json) -> Json {
    json!({"type": "record", "name": name, "fields": fields})
}

fn event(name: &str) -> Json {
    record(name, json!([{"name": "cents", "type": "long"}]))
}

fn events(names: &[&str]) -> Json {
    names.iter().map(|it| event(it)).collect()
}

fn write(schema: &Json, value: &impl Serialize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    parse(schema).write(value, &mut bytes).map(|()| bytes)
}

/// Reads a value of the schema `old` from a subject that also has the schema `new`.
fn read<T: DeserializeOwned>(old: &Json, value: impl Serialize, new: &Json) -> Result<T, String> {
    let writer = Arc::new(parse(old));
    let history = History::new(&writer, vec![Arc::new(parse(new)), Arc::clone(&writer)]);
    writer.read(&write(old, &value).unwrap(), &writer, &history)
}

/// Reads a value of the schema `old` with the reader's schema `new`.
fn resolve<T: DeserializeOwned>(
    old: &Json,
    value: impl Serialize,
    new: &Json,
) -> Result<T, String> {
    parse(old).read(
        &write(old, &value).unwrap(),
        &parse(new),
        &History::default(),
    )
}

#[track_caller]
fn assert_both<T>(old: &Json, value: impl Serialize, new: &Json, expected: T)
where
    T: DeserializeOwned + PartialEq + Debug,
{
    assert_eq!(read::<T>(old, &value, new).unwrap(), expected);
    assert_eq!(resolve::<T>(old, &value, new).unwrap(), expected);
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, String>, words: &str) {
    let problem = result.unwrap_err();
    assert!(problem.contains(words), "{problem}");
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Two {
    Deposited { cents: i64 },
    Withdrawn { cents: i64 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Three {
    Deposited { cents: i64 },
    Refunded { cents: i64 },
    Withdrawn { cents: i64 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Cents {
    cents: i64,
}

const TWO: [&str; 2] = ["Deposited", "Withdrawn"];
const THREE: [&str; 3] = ["Deposited", "Refunded", "Withdrawn"];
const WITHDRAWN: Two = Two::Withdrawn { cents: 70 };

#[test]
fn a_branch_keeps_its_meaning_when_the_union_changes() {
    let (two, three) = (events(&TWO), events(&THREE));
    assert_both(&two, WITHDRAWN, &three, Three::Withdrawn { cents: 70 });
    assert_both(&three, Three::Withdrawn { cents: 70 }, &two, WITHDRAWN);
    assert_both(&event("Withdrawn"), Cents { cents: 70 }, &two, WITHDRAWN);
    let optional = json!(["null", event("Withdrawn"), event("Deposited")]);
    assert_both(&two, WITHDRAWN, &optional, Some(WITHDRAWN));

    let refund = Three::Refunded { cents: 1 };
    assert_refused(read::<Two>(&three, &refund, &two), "no variant Refunded");
    assert_refused(resolve::<Two>(&three, &refund, &two), "type Refunded");
    let replaced = events(&["Deposited", "Refunded"]);
    assert_refused(read::<Two>(&replaced, &refund, &two), "no variant Refunded");
}

#[test]
fn an_alias_renames_a_branch() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Renamed {
        Debited(Cents),
        Deposited(Cents),
    }
    let mut new = events(&["Debited", "Deposited"]);
    new[0]["aliases"] = json!(["Withdrawn"]);
    let debited = Renamed::Debited(Cents { cents: 70 });
    assert_both(&events(&TWO), WITHDRAWN, &new, debited);
}

#[test]
fn a_type_can_ignore_unknown_branches() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Some {
        Deposited {
            cents: i64,
        },
        #[serde(other)]
        Other,
    }
    let two = events(&TWO);
    assert_eq!(read(&two, WITHDRAWN, &two), Ok(Some::Other));
}

#[test]
fn a_variant_with_a_name_of_its_own_must_hold_the_type_of_its_branch() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Deposited {
        cents: i64,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct Withdrawn {
        cents: i64,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    enum Flow {
        In(Deposited),
        Out(Withdrawn),
    }
    #[derive(Debug, PartialEq, Deserialize)]
    enum Backwards {
        Out(Withdrawn),
        In(Deposited),
    }
    let two = events(&TWO);
    assert_both(&two, WITHDRAWN, &two, Flow::Out(Withdrawn { cents: 70 }));
    assert_refused(read::<Backwards>(&two, WITHDRAWN, &two), "no variant");

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Cell {
        Count(i64),
        Price(f64),
        Text(String),
    }
    let cell = json!(["long", "double", "string"]);
    assert_both(&cell, Cell::Count(3), &cell, Cell::Count(3));
    let text = || Cell::Text("Count".into());
    assert_both(&cell, text(), &cell, text());
    let swapped = json!(["double", "long", "string"]);
    assert_refused(resolve::<Cell>(&cell, Cell::Count(3), &swapped), "long");
}

#[test]
fn a_variant_is_not_written_as_another_branch() {
    #[derive(Serialize)]
    enum Swapped {
        Withdrawn(Cents),
    }
    let value = HashMap::from([("a", [Swapped::Withdrawn(Cents { cents: 70 })].into())]);
    let value: HashMap<_, Vec<_>> = value;
    let nested = |names: &[&str]| json!({"type": "map", "values": {"type": "array", "items": events(names)}});
    assert_refused(
        write(&nested(&TWO), &value),
        "position of the branch Deposited",
    );
    write(&nested(&["Withdrawn", "Deposited"]), &value).unwrap();
}

#[test]
fn symbols_are_found_by_name_or_become_the_default() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Wide {
        Open,
        Frozen,
        Closed,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    enum Narrow {
        Closed,
        Unknown,
        Open,
    }
    let wide = json!({"type": "enum", "name": "State", "symbols": ["Open", "Frozen", "Closed"]});
    let mut narrow = wide.clone();
    narrow["symbols"] = json!(["Closed", "Unknown", "Open"]);
    assert_both(&wide, Wide::Closed, &narrow, Narrow::Closed);
    assert_refused(read::<Narrow>(&wide, Wide::Frozen, &narrow), "Frozen");
    assert_refused(resolve::<Narrow>(&wide, Wide::Frozen, &narrow), "Frozen");
    narrow["default"] = json!("Unknown");
    assert_both(&wide, Wide::Frozen, &narrow, Narrow::Unknown);
    let (wide, narrow) = (json!(["null", wide]), json!([narrow, "null"]));
    assert_both(&wide, Some(Wide::Open), &narrow, Some(Narrow::Open));
}

#[test]
fn fields_follow_their_aliases_and_get_their_defaults() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sum {
        #[serde(default)]
        amount: Option<f64>,
        #[serde(default)]
        currency: String,
    }
    let new = record(
        "Sum",
        json!([
            {"name": "currency", "type": "string", "default": "EUR"},
            {"name": "amount", "aliases": ["cents"], "type": ["null", "double"], "default": null},
        ]),
    );
    let sum = Sum {
        amount: Some(70.0),
        currency: "EUR".into(),
    };
    assert_both(&event("Sum"), Cents { cents: 70 }, &new, sum);

    #[derive(Debug, PartialEq, Deserialize)]
    struct Aliased {
        #[serde(alias = "cents")]
        amount: i64,
    }
    let read = read(&event("Sum"), Cents { cents: 70 }, &new);
    assert_eq!(read, Ok(Aliased { amount: 70 }));
}

#[test]
fn a_number_is_never_read_in_another_unit() {
    let timed = |unit: &str| {
        let time = json!({"type": "long", "logicalType": unit});
        record("Time", json!([{"name": "cents", "type": time}]))
    };
    let (millis, micros) = (timed("timestamp-millis"), timed("timestamp-micros"));
    let at = |cents| Cents { cents };
    assert_eq!(resolve(&millis, at(7), &micros), Ok(at(7000)));
    assert_eq!(resolve(&micros, at(7000), &millis), Ok(at(7)));
    assert_refused(
        resolve::<Cents>(&micros, at(7001), &millis),
        "no exact value",
    );
    assert_refused(read::<Cents>(&millis, at(7), &micros), "with_schema");

    let decimal =
        |scale| json!({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": scale});
    let minus_two = [2, 0xfe];
    let scaled = parse(&decimal(1)).read(&minus_two, &parse(&decimal(3)), &History::default());
    assert_eq!(scaled.map(i128::from_be_bytes), Ok(-200));
}
