//! Reads an Iceberg table as other programs do, without the code of the exporter.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use arrow_array::RecordBatch;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use serde_json::Value;

use crate::fixture::{Fixture, integers};

/// One version of a table. Its files must exist.
pub(crate) struct Table {
    pub(crate) metadata: Value,
    /// The directory that stands for the bucket `s3://lake`.
    pub(crate) bucket: PathBuf,
}

impl Table {
    /// Reads the version of `out/TOPIC` that the hint names.
    pub(crate) fn of(fixture: &Fixture, topic: &str) -> Self {
        let metadata = serde_json::from_slice(&fs::read(metadata_file(fixture, topic)).unwrap());
        Self {
            metadata: metadata.unwrap(),
            bucket: PathBuf::new(),
        }
    }

    pub(crate) fn path(&self, url: &Value) -> PathBuf {
        let url = url.as_str().unwrap();
        let key = url.strip_prefix("s3://lake/");
        key.map_or(url.trim_start_matches("file:").into(), |it| {
            self.bucket.join(it)
        })
    }

    pub(crate) fn snapshots(&self) -> &[Value] {
        self.metadata["snapshots"].as_array().unwrap()
    }

    pub(crate) fn current(&self) -> Option<&Value> {
        let id = &self.metadata["current-snapshot-id"];
        self.snapshots().iter().find(|it| it["snapshot-id"] == *id)
    }

    pub(crate) fn manifests(&self, snapshot: &Value) -> Vec<Value> {
        records(&self.path(&snapshot["manifest-list"]))
    }

    pub(crate) fn files(&self, snapshot: &Value) -> Vec<Value> {
        let manifests = self
            .manifests(snapshot)
            .into_iter()
            .filter(|it| it["content"] == 0);
        let entries = manifests.flat_map(|it| records(&self.path(&it["manifest_path"])));
        entries
            .filter(|it| it["status"] != 2)
            .map(|mut it| it["data_file"].take())
            .collect()
    }

    pub(crate) fn batches(&self, snapshot: &Value) -> Vec<RecordBatch> {
        let read = |file: &Value| {
            let opened = File::open(self.path(&file["file_path"])).unwrap();
            let reader = ParquetRecordBatchReaderBuilder::try_new(opened).unwrap();
            assert_eq!(
                reader.metadata().file_metadata().num_rows(),
                file["record_count"]
            );
            reader.build().unwrap().map(Result::unwrap)
        };
        self.files(snapshot).iter().flat_map(read).collect()
    }

    /// Returns the sorted column `n`.
    pub(crate) fn numbers(&self) -> Vec<i64> {
        let Some(snapshot) = self.current() else {
            return Vec::new();
        };
        let mut numbers = integers(&self.batches(snapshot), "n");
        numbers.sort_unstable();
        numbers
    }

    /// Returns the type of a column of the current schema.
    pub(crate) fn column(&self, path: &[&str]) -> &Value {
        let mut schemas = self.metadata["schemas"].as_array().unwrap().iter();
        let schema = schemas.find(|it| it["schema-id"] == self.metadata["current-schema-id"]);
        path.iter().fold(schema.unwrap(), |parent, name| {
            let mut fields = parent["fields"].as_array().into_iter().flatten();
            fields
                .find(|it| it["name"] == *name)
                .map_or(&Value::Null, |it| &it["type"])
        })
    }
}

pub(crate) fn metadata_file(fixture: &Fixture, topic: &str) -> PathBuf {
    let directory = fixture.dir.path().join(format!("out/{topic}/metadata"));
    let version = fs::read_to_string(directory.join("version-hint.text")).unwrap();
    directory.join(format!("v{version}.metadata.json"))
}

fn records(path: &Path) -> Vec<Value> {
    let reader = apache_avro::Reader::new(File::open(path).unwrap()).unwrap();
    reader.map(|it| it.unwrap().try_into().unwrap()).collect()
}
