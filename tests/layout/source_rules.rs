//! Checks rules that all source files must follow.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{files_in, repository};

const MAX_LINES: usize = 600;
const MAX_COLUMNS: usize = 100;

fn sources() -> Vec<PathBuf> {
    let mut files = files_in(&["crates", "tests", "benches"]);
    files.retain(|path| path.extension().is_some_and(|e| e == "rs"));
    files
}

fn each_source(check: impl Fn(&str) -> Option<String>) {
    let violation = |path: &Path| {
        let text = fs::read_to_string(path).unwrap();
        check(&text).map(|what| format!("{}: {what}", path.display()))
    };
    let sources = sources();
    assert!(sources.len() > 20, "the search found the sources");
    let violations: Vec<String> = sources.iter().filter_map(|p| violation(p)).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn source_files_are_short() {
    each_source(|text| {
        let lines = text.lines().count();
        (lines > MAX_LINES).then(|| format!("{lines} lines, at most {MAX_LINES} are allowed"))
    });
}

/// The lock of a watch channel is held while `wait_for` evaluates its predicate. If the predicate
/// borrows the same channel, it deadlocks when a writer is waiting for the lock.
#[test]
fn watch_predicates_use_only_their_argument() {
    let wait = concat!(".wait", "_for(");
    each_source(|text| {
        let arguments = text.match_indices(wait).map(|(at, _)| {
            let rest = &text[at + wait.len()..];
            let mut open = 1;
            let end = rest.find(|c| {
                open += i32::from(c == '(') - i32::from(c == ')');
                open == 0
            });
            &rest[..end.unwrap_or(rest.len())]
        });
        let mut found = arguments.filter(|closure| {
            let mut methods = closure.split("self.").skip(1);
            let is_call = |rest: &str| {
                let name = |c: char| c.is_alphanumeric() || c == '_';
                rest.trim_start_matches(name).starts_with('(')
            };
            methods.any(is_call) || closure.contains(".borrow")
        });
        found.next().map(str::to_owned)
    });
}

#[test]
fn unsafe_code_is_in_two_files() {
    // docs/decisions/2026-11-24-simulated-randomness.md
    let known = ["crates/common/io/src/mmap.rs", "tests/sim/src/entropy.rs"];
    // Split the words, so that this file does not match.
    let words = [
        concat!("unsa", "fe {"),
        concat!("unsa", "fe fn"),
        concat!("unsa", "fe impl"),
        concat!("unsa", "fe extern"),
        concat!("#[unsa", "fe("),
    ];
    let mut found: Vec<_> = sources()
        .into_iter()
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            words.iter().any(|word| text.contains(word))
        })
        .map(|path| path.strip_prefix(repository()).unwrap().to_owned())
        .collect();
    found.sort();
    assert_eq!(found, known.map(PathBuf::from));
}

#[test]
fn no_ignored_tests_or_stubs() {
    // Split the words, so that this file does not match.
    let banned = [
        concat!("#[ign", "ore"),
        concat!("to", "do!("),
        concat!("unimpl", "emented!("),
    ];
    each_source(|text| {
        let found = banned.iter().find(|word| text.contains(**word))?;
        Some(format!("contains {found}"))
    });
}

/// A crate without unit tests saves the build of their binary. Its first one would never run.
#[test]
fn no_crate_turns_its_unit_tests_off() {
    let mut manifests = files_in(&["crates", "tests", "benches"]);
    manifests.retain(|path| path.ends_with("Cargo.toml"));
    assert!(manifests.len() > 20, "the search found the crates");
    for manifest in manifests {
        let text = fs::read_to_string(&manifest).unwrap();
        let mut tables = text.split("\n[");
        let is_target = |table: &str| table.starts_with("lib]") || table.starts_with("[bin]]");
        if !tables.any(|it| is_target(it) && it.contains("\ntest = false")) {
            continue;
        }
        let directory = manifest.with_file_name("src");
        for path in sources().iter().filter(|it| it.starts_with(&directory)) {
            let text = fs::read_to_string(path).unwrap();
            let has_tests = ["#[test]", "#[tokio::test"]
                .iter()
                .any(|it| text.contains(it));
            assert!(
                !has_tests,
                "{path:?} has tests, which {manifest:?} turns off"
            );
        }
    }
}

/// A line of a Markdown file, or a comment on a line of its own.
struct ProseLine<'a> {
    number: usize,
    columns: usize,
    /// The line without its indentation and comment marker.
    text: &'a str,
}

/// Returns the prose of a file, without code blocks.
fn prose<'a>(path: &Path, content: &'a str) -> Vec<ProseLine<'a>> {
    let markers: &[&str] = match path.extension().and_then(|e| e.to_str()) {
        Some("md") => &[""],
        Some("rs" | "proto" | "go" | "java" | "js") => &["///", "//!", "//"],
        Some("sh" | "py" | "toml" | "yaml" | "yml" | "service") | None => &["#"],
        Some(_) => &[],
    };
    let mut in_code = false;
    let lines = content.lines().zip(1..).filter_map(|(line, number)| {
        let text = markers
            .iter()
            .find_map(|marker| line.trim_start().strip_prefix(marker))?
            .trim();
        let is_fence = text.starts_with("```");
        in_code ^= is_fence;
        let columns = line.chars().count();
        (!in_code && !is_fence).then_some(ProseLine {
            number,
            columns,
            text,
        })
    });
    lines.collect()
}

/// Checks the prose of all files. `check` returns the line number and text of each violation.
fn each_prose(check: impl Fn(&[ProseLine]) -> Vec<(usize, String)>) {
    let mut files = files_in(&[
        ".ci", ".github", "benches", "crates", "deploy", "docs", "proto", "tests",
    ]);
    let root = fs::read_dir(repository()).unwrap();
    let root = root.map(|entry| entry.unwrap().path());
    files.extend(root.filter(|path| path.extension().is_some_and(|e| e == "md" || e == "toml")));
    let mut violations = Vec::new();
    for path in files {
        let Ok(content) = String::from_utf8(fs::read(&path).unwrap()) else {
            continue;
        };
        for (number, violation) in check(&prose(&path, &content)) {
            violations.push(format!("{}:{number}: {violation}", path.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

fn long_lines(lines: &[ProseLine]) -> Vec<(usize, String)> {
    let can_wrap = |text: &str| {
        let text = text.trim_start_matches("- ");
        // Only the target of a leading link counts, because its label may contain spaces.
        let link = text
            .strip_prefix('[')
            .and_then(|link| link.split_once("](").or_else(|| link.split_once("]: ")));
        !text.starts_with('|') && link.map_or(text, |(_, target)| target).contains(' ')
    };
    lines
        .iter()
        .filter(|line| line.columns > MAX_COLUMNS && can_wrap(line.text))
        .map(|line| (line.number, format!("wrap at {MAX_COLUMNS} columns")))
        .collect()
}

#[test]
fn comments_and_docs_are_wrapped() {
    each_prose(long_lines);
}

#[test]
fn only_long_lines_that_can_wrap_are_reported() {
    let (words, url) = ("word ".repeat(21), "x".repeat(101));
    for (file, content, expected) in [
        ("a.md", &words, 1),
        ("a.py", &format!("# {words}"), 1),
        ("a.md", &format!("| {words} |\n```\n{words}\n```"), 0),
        ("a.md", &format!("- [a link]({url})\n<{url}>"), 0),
        ("a.md", &"é ".repeat(50), 0),
    ] {
        let found = long_lines(&prose(Path::new(file), content));
        assert_eq!(found.len(), expected, "{content}: {found:?}");
    }
}
