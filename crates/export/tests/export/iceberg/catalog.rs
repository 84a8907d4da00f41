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
