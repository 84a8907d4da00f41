//! An Iceberg table in a folder has each record once, and stays small.

mod catalog;
mod mock;
pub(crate) mod table;

use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::symlink,
    path::PathBuf,
    process::Command,
    time::{Duration, SystemTime},
};

use arrow_array::{cast::AsArray, types::TimestampMicrosecondType};
use quipu_client::{Client, Record};
use serde_json::{Value, json};

use self::table::{Table, metadata_file};
use crate::{
    fixture::{Fixture, integers, stderr},
    older_release,
};

const EXPORT: &str = "export t --format iceberg --out out";
const FOLLOW: &str = "export t --format iceberg --out out --follow --interval 5ms";

fn list(numbers: Range<i64>) -> Vec<i64> {
    numbers.collect()
}

fn numbers(fixture: &Fixture) -> Vec<i64> {
    Table::of(fixture, "t").numbers()
}

fn encode(fixture: &Fixture, file: &str, schema: &str, value: &Value) {
    fixture.write(file, schema);
    fixture.ok(&format!("schema register t-value {file}"));
    fixture.write("input", &value.to_string());
    fixture.ok("produce t input --encode");
}

/// Lets a following exporter commit each of the numbers alone.
fn commit_each(fixture: &Fixture, command: &str, numbers: Range<i64>) {
    let exporter = fixture.spawn(command);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime
        .block_on(Client::connect(fixture.broker.grpc()))
        .unwrap();
    let producer = runtime
        .block_on(client.producer(Default::default()))
        .unwrap();
    for n in numbers {
        let value = json!({"n": n}).to_string();
        let record = Record::new("t").value(&value);
        runtime.block_on(producer.send(record)).unwrap();
        exporter.await_line("exported 1 records");
    }
}

#[test]
fn a_table_has_microseconds_ids_and_bounds() {
    let fixture = Fixture::new(2);
    fixture.ok(EXPORT);
    let value = json!({"n": 0, "_deleted": true}).to_string();
    fixture.write(
        "input",
        &json!({"timestamp": 1_795_428_000_123_i64, "value": value}).to_string(),
    );
    fixture.ok("produce t input --format json --partition 1");
    fixture.ok(EXPORT);
    let table = Table::of(&fixture, "t");
    let batch = &table.batches(table.current().unwrap())[0];
    let micros = batch["_timestamp"]
        .as_primitive::<TimestampMicrosecondType>()
        .value(0);
    assert_eq!(micros, 1_795_428_000_123_000);
    assert!(
        batch
            .schema()
            .flattened_fields()
            .iter()
            .all(|it| it.metadata().contains_key("PARQUET:field_id"))
    );
    assert_eq!(table.column(&["_topic_partition"]), "int");
    assert_eq!(table.column(&["_deleted_"]), "boolean");
    let file = &table.files(table.current().unwrap())[0];
    let bounds = file["upper_bounds"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["value"]);
    assert!(bounds.eq(&[
        json!(1_i32.to_le_bytes()),
        json!(0_i64.to_le_bytes()),
        json!(micros.to_le_bytes()),
        json!([1]),
        json!(0_i64.to_le_bytes()),
        json!([0]),
    ]));
    assert_eq!(file["null_value_counts"].as_array().unwrap().len(), 12);
    let properties = table.metadata["properties"].as_object().unwrap();
    assert!(properties.keys().all(|it| it.starts_with("quipu.")));
}

#[test]
fn killed_and_competing_exporters_store_each_record_once() {
    let fixture = Fixture::new(3);
    fixture.produce(0, 0..1);
    fixture.ok(EXPORT);
    let mut exporters = [
        fixture.spawn(FOLLOW),
        fixture.spawn(&format!("{FOLLOW} --file-size 0")),
    ];
    for round in 0..30 {
        fixture.produce(
            round % 3,
            1 + i64::from(round) * 50..51 + i64::from(round) * 50,
        );
        exporters[round as usize % 2] = fixture.spawn(FOLLOW);
    }
    fixture.ok(EXPORT);
    drop(exporters);
    fixture.ok(EXPORT);
    assert_eq!(numbers(&fixture), list(0..1501));
    let table = Table::of(&fixture, "t");
    assert_eq!(table.current().unwrap()["summary"]["total-records"], "1501");
}

#[test]
fn many_commits_leave_few_files_and_manifests() {
    let fixture = Fixture::new(1);
    commit_each(&fixture, FOLLOW, 0..100);
    let table = Table::of(&fixture, "t");
    assert_eq!(table.numbers(), list(0..100));
    for snapshot in table.snapshots() {
        assert!(table.files(snapshot).len() < 24 && table.manifests(snapshot).len() <= 17);
    }
    assert!(
        fixture
            .dir
            .path()
            .join("out/t/metadata/v2.metadata.json")
            .exists()
    );
}

#[test]
fn only_old_files_that_no_snapshot_has_are_deleted() {
    let fixture = Fixture::new(1);
    commit_each(&fixture, FOLLOW, 0..20);
    let (file, mut old) = (metadata_file(&fixture, "t"), Table::of(&fixture, "t"));
    let first = old.path(&old.files(&old.snapshots()[1])[0]["file_path"]);
    for snapshot in old.metadata["snapshots"].as_array_mut().unwrap() {
        snapshot["timestamp-ms"] = 1000.into();
    }
    fs::write(file, old.metadata.to_string()).unwrap();
    let stray = |name: &str| {
        let path = fixture.dir.path().join("out/t/data").join(name);
        fs::write(&path, "").map(|()| path).unwrap()
    };
    let (orphan, foreign) = (
        stray("00001-0-71756970-orphan.parquet"),
        stray("foreign.parquet"),
    );
    let all: Vec<PathBuf> = ["data", "metadata"]
        .iter()
        .flat_map(|it| fixture.files_in(format!("out/t/{it}")))
        .collect();
    for path in all {
        let two_days_ago = SystemTime::now() - Duration::from_secs(48 * 3600);
        File::open(path)
            .unwrap()
            .set_modified(two_days_ago)
            .unwrap();
    }
    let pending = stray("00001-0-71756970-pending.parquet");

    fixture.produce(0, 20..21);
    fixture.ok(EXPORT);
    let table = Table::of(&fixture, "t");
    let rows = table
        .snapshots()
        .iter()
        .map(|it| integers(&table.batches(it), "n").len());
    assert_eq!(Vec::from_iter(rows), [20, 21]);
    assert_eq!(
        [&first, &orphan, &foreign, &pending].map(|it| it.exists()),
        [false, false, true, true]
    );
    assert!(
        !fixture
            .dir
            .path()
            .join("out/t/metadata/v1.metadata.json")
            .exists()
    );
}

#[test]
fn new_versions_of_a_schema_add_columns_at_any_depth() {
    let fixture = Fixture::new(1);
    let schema = |more: &str| {
        format!(
            r#"{{"type":"record","name":"E","fields":[{{"name":"n","type":"long"}},{{"name":"after","type":
        {{"type":"record","name":"V","fields":[{{"name":"id","type":"int"}}{more}]}}}}]}}"#
        )
    };
    encode(
        &fixture,
        "a.avsc",
        &schema(""),
        &json!({"n": 0, "after": {"id": 1}}),
    );
    let exporters =
        [FOLLOW, "export t --out files --follow --interval 5ms"].map(|it| fixture.spawn(it));
    exporters
        .iter()
        .for_each(|it| it.await_line("exported 1 records"));
    let email = r#",{"name":"email","type":"string","default":""}"#;
    encode(
        &fixture,
        "a.avsc",
        &schema(email),
        &json!({"n": 1, "after": {"id": 2, "email": "a"}}),
    );
    for exporter in exporters {
        exporter.await_line(r#"added the columns ["after.email"]"#);
        exporter.await_line("exported 1 records");
    }
    let table = Table::of(&fixture, "t");
    assert_eq!(
        (table.numbers(), table.column(&["after", "email"])),
        (list(0..2), &json!("string"))
    );
    let batches = table.batches(table.current().unwrap());
    assert_eq!(
        batches[1]["after"].as_struct()["email"]
            .as_string::<i32>()
            .value(0),
        "a"
    );
    assert_eq!(
        fixture.files_in("files/t/partition=0").len(),
        3,
        "the lock and two files"
    );
}

#[test]
fn empty_and_recursive_messages_and_corrupt_records_stop_no_table() {
    let fixture = Fixture::new(1);
    let schema = "syntax = \"proto3\"; message Row { int64 n = 1; Empty e = 2; Row next = 3; } message Empty {}";
    encode(
        &fixture,
        "a.proto",
        schema,
        &json!({"n": 7, "e": {}, "next": {"n": 8}}),
    );
    fixture.write("input", "\0\0\0\0\x01\0\x0f");
    fixture.ok("produce t input --raw");
    let printed = stderr(&fixture.ok(EXPORT));
    assert!(
        printed.contains("\"next\" is JSON text") && printed.contains("_error"),
        "{printed}"
    );
    let table = Table::of(&fixture, "t");
    assert_eq!(
        [table.column(&["e"]), table.column(&["next"])],
        ["string", "string"]
    );
    assert_eq!(table.numbers(), [7]);
}

#[test]
fn another_topic_or_kind_of_export_is_refused() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..3);
    fixture.ok(EXPORT);
    fixture.fails("export t --out out", "--format iceberg");
    fixture.ok("export t --out files");
    fixture.fails("export t --out files --format iceberg", "Parquet files");
    fs::rename(
        fixture.dir.path().join("out"),
        fixture.dir.path().join("moved"),
    )
    .unwrap();
    fixture.fails(
        "export t --out moved --format iceberg",
        "make it available there",
    );
    fs::rename(
        fixture.dir.path().join("moved"),
        fixture.dir.path().join("out"),
    )
    .unwrap();
    fixture.ok("topic delete t --yes");
    fixture.ok("topic create t");
    fixture.produce(0, 10..20);
    fixture.fails(EXPORT, "another topic with this name");
    assert_eq!(numbers(&fixture), list(0..3));
}

#[test]
fn deleted_records_stop_only_their_partition_until_they_are_skipped() {
    let fixture = Fixture::new(2);
    fixture.produce(0, 0..2);
    fixture.ok(EXPORT);
    fixture.produce(0, 2..6);
    fixture.produce(1, 10..12);
    fixture.ok("topic delete-records t --partition 0 --before 4 --yes");
    fixture.fails(EXPORT, "--skip-deleted");
    assert_eq!(numbers(&fixture), [0, 1, 10, 11]);
    fixture.ok(&format!("{EXPORT} --skip-deleted"));
    assert_eq!(numbers(&fixture), [0, 1, 4, 5, 10, 11]);
}

#[test]
fn the_bucket_fills_in_the_history_and_the_brokers_continue() {
    let fixture = Fixture::with_bucket(1);
    fixture.produce(0, 0..5);
    fixture.ok("remote save");
    fixture.produce(0, 5..9);
    fixture.ok(&format!("{EXPORT} --from-bucket bucket"));
    assert_eq!(numbers(&fixture), list(0..5));
    fixture.ok(EXPORT);
    assert_eq!(numbers(&fixture), list(0..9));
}

#[test]
fn one_process_exports_several_topics_and_shows_their_lag() {
    let fixture = Fixture::new(1);
    fixture.ok("topic create u");
    fixture.produce(0, 0..3);
    fixture.write("input", r#"{"n": 9}"#);
    fixture.ok("produce u input");
    for (options, group) in [
        ("--format iceberg --out out", "tables"),
        ("--out files", "files"),
    ] {
        let output = fixture.fails(
            &format!("export t missing u {options} --group {group}"),
            "[\"missing\"]",
        );
        assert!(stderr(&output).contains("exported 3 records"));
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let client = runtime
            .block_on(Client::connect(fixture.broker.grpc()))
            .unwrap();
        let offsets = runtime
            .block_on(client.admin().list_group_offsets(group))
            .unwrap();
        let mut offsets: Vec<_> = offsets
            .iter()
            .map(|it| (&*it.topic, it.offset.get()))
            .collect();
        offsets.sort_unstable();
        assert_eq!(offsets, [("t", 3), ("u", 1)]);
    }
    assert_eq!(
        (numbers(&fixture), Table::of(&fixture, "u").numbers()),
        (list(0..3), vec![9])
    );
}

#[test]
fn a_file_with_several_row_groups_is_whole() {
    let (fixture, mut state) = (Fixture::new(1), 1_u64);
    let mut noise = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        format!("{:08x}", state >> 32)
    };
    // Hexadecimal noise compresses to half of its 48 MB.
    let line = |n| {
        format!(
            "{{\"n\": {n}, \"noise\": \"{}\"}}\n",
            String::from_iter((0..3000).map(|_| noise()))
        )
    };
    fixture.produce_lines(0, String::from_iter((0..2000).map(line)).as_bytes());
    fixture.ok("export t --out out --format iceberg");
    assert_eq!(numbers(&fixture), list(0..2000));
    let table = Table::of(&fixture, "t");
    let [file] = &table.files(table.current().unwrap())[..] else {
        panic!("the table must have one file");
    };
    let bytes = fs::metadata(table.path(&file["file_path"])).unwrap().len();
    assert!(
        bytes > 20 << 20 && file["file_size_in_bytes"] == bytes,
        "{file}"
    );
}

#[test]
fn an_export_inside_of_another_one_is_refused() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..1);
    for format in ["iceberg", "parquet"] {
        fixture.ok(&format!("export t --out {format} --format {format}"));
        fixture.fails(
            &format!("export t --out {format}/t --format {format}"),
            "name the folder that contains it",
        );
    }
}

/// The table has the numbers 0 to 19 in two snapshots, and its topic also has 20.
#[test]
fn a_table_of_a_release_continues_with_each_record_once() {
    // The table names its files by their absolute paths. Other test programs wait for the lock.
    const LAKE: &str = "/tmp/quipu-archived-lake";
    let lock = File::create(format!("{LAKE}.lock")).unwrap();
    lock.lock().unwrap();
    let fixture = older_release::open("4bc64fd5-killed");
    let directory = fixture.dir.path();
    // A killed test can have left it.
    drop(fs::remove_dir_all(LAKE));
    let mut copy = Command::new("cp");
    let copy = copy.arg("-R").arg(directory.join("lake")).arg(LAKE);
    assert!(copy.status().unwrap().success());
    fs::remove_dir_all(directory.join("out")).unwrap();
    symlink(LAKE, directory.join("out")).unwrap();

    assert_eq!(Table::of(&fixture, "table").numbers(), list(0..20));
    for _ in 0..2 {
        fixture.ok("export table --format iceberg --out out");
        assert_eq!(Table::of(&fixture, "table").numbers(), list(0..21));
    }
    fs::remove_dir_all(LAKE).unwrap();
}
