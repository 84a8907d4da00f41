//! The rules for the layout of the repository. They need only the standard library, so
//! `tests/layout/run` compiles them without cargo.

mod links;
mod module_cycles;
mod source_rules;

use std::{env, fs, path::PathBuf};

const NOT_HANDWRITTEN: [&str; 3] = ["target", "node_modules", "src/generated"];

fn repository() -> PathBuf {
    env::current_dir().unwrap()
}

fn files_in(directories: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open: Vec<PathBuf> = directories
        .iter()
        .map(|dir| repository().join(dir))
        .collect();
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if !path.is_dir() {
                found.push(path);
            } else if !NOT_HANDWRITTEN.iter().any(|name| path.ends_with(name)) {
                open.push(path);
            }
        }
    }
    found
}
