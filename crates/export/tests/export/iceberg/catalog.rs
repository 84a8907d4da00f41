//! A table in a REST catalog has each record once, whatever happens to the requests.

use serde_json::json;

use super::{
    commit_each, list,
    mock::{Catalog, Fault},
};
use crate::fixture::{Fixture, stderr};

fn start() -> (Fixture, Catalog) {
    let fixture = Fixture::new(1);
    let catalog = Catalog::start(&fixture);
    fixture.produce(0, 0..5);
    (fixture, catalog)
}

#[test]
fn a_commit_with_an_unknown_outcome_repeats_no_record_and_deletes_no_file() {
    let (fixture, catalog) = start();
    let mut end = 5;
    for faults in [
        &[Fault::LostAnswer][..],
        &[Fault::Late],
        &[Fault::Refused, Fault::Late, Fault::Refused],
    ] {
        catalog.state().faults.extend(faults);
        fixture.ok(&catalog.export());
        assert!(catalog.state().faults.is_empty());
        assert_eq!(catalog.table().numbers(), list(0..end), "{faults:?}");
        fixture.produce(0, end..end + 5);
        end += 5;
    }
    // The last request of an exporter that has given up arrives during the run of the next one.
    catalog
        .state()
        .faults
        .extend([Fault::Refused; 9].into_iter().chain([Fault::Late]));
    fixture.fails(&catalog.export(), "503");
    fixture.produce(0, end..end + 5);
    fixture.ok(&catalog.export());
    assert_eq!(catalog.table().numbers(), list(0..end + 5));
}

#[test]
fn files_have_the_ids_of_the_catalog_and_the_table_only_own_properties() {
    let (fixture, catalog) = start();
    fixture.ok(&catalog.export());
    let table = catalog.table();
    let schema = table.batches(table.current().unwrap())[0].schema();
    assert_eq!(schema.field(0).metadata()["PARQUET:field_id"], "99");
    let properties = table.metadata["properties"].as_object().unwrap();
    assert!(properties.keys().all(|it| it.starts_with("quipu.")));
}

#[test]
fn tokens_and_vended_credentials_are_renewed() {
    let (fixture, catalog) = start();
    catalog.state().is_secured = true;
    fixture.fails(&catalog.export(), "check the credentials");
    let export = format!("{} --catalog-credential-file login", catalog.export());
    fixture.write("login", "me:a wrong secret\n");
    assert!(!stderr(&fixture.fails(&export, "invalid_client")).contains("wrong secret"));
    fixture.write("login", "\u{feff}me:a secret\r\n");
    fixture.ok(&export);
    commit_each(
        &fixture,
        &format!("{export} --follow --interval 5ms"),
        5..25,
    );
    assert_eq!(catalog.table().numbers(), list(0..25));
    let (tokens, keys) = catalog.state().issued;
    assert!(tokens > 20 && keys > 20, "{tokens} tokens, {keys} keys");
}

#[test]
fn a_rollback_stops_the_export_but_an_expiry_does_not() {
    let (fixture, catalog) = start();
    fixture.ok(&catalog.export());
    fixture.produce(0, 5..9);
    fixture.ok(&catalog.export());
    fixture.produce(0, 9..10);
    let [first, mut second] = <[_; 2]>::try_from(catalog.table().snapshots().to_vec()).unwrap();
    catalog.state().metadata["current-snapshot-id"] = first["snapshot-id"].clone();
    fixture.fails(&catalog.export(), "rolled back");

    // Another program adds a snapshot, and expires the earlier ones.
    second["parent-snapshot-id"] = second["snapshot-id"].take();
    (second["snapshot-id"], second["sequence-number"]) = (json!(7), json!(3));
    let mut state = catalog.state();
    (
        state.metadata["current-snapshot-id"],
        state.metadata["last-sequence-number"],
    ) = (json!(7), json!(3));
    state.metadata["snapshots"] = json!([second]);
    drop(state);
    fixture.ok(&catalog.export());
    assert_eq!(catalog.table().numbers(), list(0..10));
}

#[test]
fn a_table_with_other_rows_or_another_format_is_refused() {
    let (fixture, catalog) = start();
    fixture.ok(&catalog.export());
    fixture.produce(0, 5..6);
    let original = catalog.table().metadata;
    for (name, value, advice) in [
        ("properties", json!({}), "rows that no export has written"),
        ("format-version", json!(3), "only version 2"),
        (
            "partition-specs",
            json!([{"spec-id": 0, "fields": [{}]}]),
            "partitioned",
        ),
    ] {
        catalog.state().metadata[name] = value;
        fixture.fails(&catalog.export(), advice);
        catalog.state().metadata = original.clone();
    }
    let url = catalog.url.replace("://", "://me:hidden@");
    let output = fixture.fails(
        &format!("export t --catalog {url} --table a.t"),
        "no credentials",
    );
    assert!(!stderr(&output).contains("hidden"));
    fixture.fails(
        &format!("export t --catalog {} --table t", catalog.url),
        "NAMESPACE.NAME",
    );
}

#[test]
fn a_catalog_can_demand_a_header_refuse_to_vend_and_throttle() {
    let (fixture, catalog) = start();
    catalog.state().is_strict = true;
    fixture.fails(&catalog.export(), "400");
    catalog.state().throttled = 3;
    fixture.ok(&format!(
        "{} --catalog-header x-project:p",
        catalog.export()
    ));
    assert_eq!(catalog.table().numbers(), list(0..5));
}

#[test]
fn a_rollback_is_noticed_after_an_expiry_and_resumed() {
    for expires in [false, true] {
        let (fixture, catalog) = start();
        fixture.ok(&catalog.export());
        fixture.produce(0, 5..9);
        fixture.ok(&catalog.export());
        let mut first = catalog.table().snapshots()[0].clone();
        let mut state = catalog.state();
        if expires {
            // Two snapshots of another program follow the rollback, and only the last one stays.
            (first["snapshot-id"], first["parent-snapshot-id"]) = (json!(8), json!(7));
            (first["sequence-number"], first["summary"]) = (json!(4), json!({}));
            (
                state.metadata["snapshots"],
                state.metadata["last-sequence-number"],
            ) = (json!([first]), json!(4));
        }
        state.metadata["current-snapshot-id"] = first["snapshot-id"].clone();
        drop(state);
        fixture.produce(0, 9..12);
        fixture.fails(&catalog.export(), "--resume");
        fixture.ok(&format!("{} --resume", catalog.export()));
        fixture.ok(&catalog.export());
        assert_eq!(catalog.table().numbers(), list(0..12));
    }
}

#[test]
fn a_rollback_to_files_with_a_replaced_column_keeps_their_values() {
    let (fixture, catalog) = start();
    fixture.ok(&catalog.export());
    fixture.produce_lines(0, br#"{"n": 0.5}"#);
    fixture.ok(&catalog.export());
    let first = catalog.table().snapshots()[0]["snapshot-id"].clone();
    catalog.state().metadata["current-snapshot-id"] = first;
    fixture.ok(&format!("{} --resume", catalog.export()));
    let table = catalog.table();
    assert_eq!(
        crate::columns::total(&table.batches(table.current().unwrap())),
        10.5
    );
}

#[test]
fn a_new_table_gets_a_location_of_its_own() {
    let (fixture, catalog) = start();
    fixture.ok("export t --out lake");
    let (export, mut locations) = (format!("{} --out lake", catalog.export()), Vec::new());
    fixture.fails(&format!("{export}/t"), "is inside of");
    for _ in 0..2 {
        fixture.ok(&export);
        // The table is renamed.
        locations.push(
            catalog.state().metadata.take()["location"]
                .as_str()
                .unwrap()
                .to_owned(),
        );
    }
    assert!(
        locations[0].ends_with("/lake/a/b/t") && locations[1].contains("/lake/a/b/t-"),
        "{locations:?}"
    );
    fixture.ok("topic create a");
    fixture.fails("export a --out lake", "another --out");
}
