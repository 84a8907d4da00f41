//! Finds and deletes the files that interrupted writes leave in a directory.
//!
//! The library writes `NAME#NUMBER`, and then renames it. It neither lists nor deletes such a file,
//! so the records in it would outlast their topic after a crash.

use std::{io, path::Path};

use object_store::Error;
use quipu_remote::Unfinished;
use tokio::fs;

/// Returns the name of the object for which a file was written, if the file is a staged one.
pub(crate) fn object_of(file: &str) -> Option<&str> {
    let (object, number) = file.split_once('#')?;
    (!number.is_empty() && number.bytes().all(|it| it.is_ascii_digit())).then_some(object)
}

pub(crate) async fn list(directory: &Path) -> object_store::Result<Vec<Unfinished>> {
    let directory = directory.to_owned();
    let listing = tokio::task::spawn_blocking(move || {
        let mut found = Vec::new();
        for entry in directory.read_dir()? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some(object) = object_of(&name).map(str::to_owned) {
                found.push(Unfinished { object, name });
            }
        }
        Ok(found)
    });
    unless_missing(listing.await?)
}

/// Also deletes the directories below `root` that this leaves empty, as the library does.
pub(crate) async fn delete(root: &Path, path: &str) -> object_store::Result<()> {
    let file = root.join(path);
    unless_missing(fs::remove_file(&file).await)?;
    for directory in file.ancestors().skip(1).take_while(|it| *it != root) {
        if fs::remove_dir(directory).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn unless_missing<T: Default>(result: io::Result<T>) -> object_store::Result<T> {
    result.or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(T::default()),
        _ => Err(Error::Generic {
            store: "bucket",
            source: error.into(),
        }),
    })
}

#[cfg(test)]
mod tests {
    use crate::{BucketOpener, ObjectStores};

    use super::*;

    #[tokio::test]
    async fn the_file_of_an_interrupted_write_is_no_object_but_can_be_deleted() {
        let root = tempfile::tempdir().unwrap();
        let bucket = ObjectStores.open(root.path().to_str().unwrap()).unwrap();
        bucket.put("topic/0/whole", Vec::new()).await.unwrap();
        let staged = root.path().join("topic/0/cut#1");
        fs::write(&staged, "records").await.unwrap();

        let listing = bucket.list("topic/0").await.unwrap();
        assert_eq!(listing.objects, ["whole"]);
        let stored = Vec::from_iter(listing.stored());
        assert_eq!(stored, [("whole", "whole"), ("cut", "cut#1")]);
        for name in ["whole", "cut#1", "cut#1"] {
            bucket.delete(&format!("topic/0/{name}")).await.unwrap();
        }
        assert_eq!(root.path().read_dir().unwrap().count(), 0);
        assert_eq!(bucket.list("topic/0").await.unwrap().stored().count(), 0);
    }
}
