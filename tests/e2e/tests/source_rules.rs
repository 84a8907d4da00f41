//! Checks rules that all source files must follow.

use std::{
    fs,
    path::{Path, PathBuf},
};

const MAX_LINES: usize = 600;
const MAX_COLUMNS: usize = 100;
const NOT_HANDWRITTEN: [&str; 3] = ["target", "node_modules", "src/generated"];

fn sources() -> Vec<PathBuf> {
    let mut files = files_in(&["crates", "tests", "benches"]);
    files.retain(|path| path.extension().is_some_and(|e| e == "rs"));
    files
}

pub(crate) fn files_in(directories: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open: Vec<PathBuf> = directories
        .iter()
        .map(|dir| quipu_tests::repository().join(dir))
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
        .map(|path| {
            path.strip_prefix(quipu_tests::repository())
                .unwrap()
                .to_owned()
        })
        .collect();
    found.sort();
    assert_eq!(found, known.map(PathBuf::from));
}

#[test]
fn no_ignored_tests_or_open_tasks() {
    // Split the words, so that this file does not match.
    let banned = [
        concat!("#[ign", "ore"),
        concat!("to", "do!("),
        concat!("unimpl", "emented!("),
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
    ];
    each_source(|text| {
        let found = banned.iter().find(|word| text.contains(**word))?;
        Some(format!("contains {found}"))
    });
}

/// Phrases to avoid, and advice for each group. A phrase matches whole words in any case.
const BANNED_PHRASES: [(&[&str], &str); 7] = [
    (
        &["what is", "what was", "what are", "what were"],
        "name the thing",
    ),
    (
        &["who", "whom", "whoever", "nobody", "somebody"],
        "name the process",
    ),
    (&["tell", "tells", "told"], "use send, report or notify"),
    (&["hear", "hears", "heard"], "use receive"),
    (&["let go", "lets go"], "use release"),
    (&["stand", "stands", "door"], "use campaign or lock"),
    (&["lest", "for ever"], "use plain English"),
];

/// Correct uses of banned phrases, in lower case.
const ALLOWED_PHRASES: [&str; 5] = [
    "anyone who",
    "users who",
    "stands for",
    "tell apart",
    "what is missing",
];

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
    let root = fs::read_dir(quipu_tests::repository()).unwrap();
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

fn banned_phrases(lines: &[ProseLine]) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for paragraph in lines.chunk_by(|a, b| a.number + 1 == b.number && !a.text.is_empty()) {
        let number = paragraph[0].number;
        let text: Vec<&str> = paragraph.iter().map(|line| line.text).collect();
        let text = text.join(" ");
        let outside_code: Vec<&str> = text.split('`').step_by(2).collect();
        let text = outside_code.join("code");
        for sentence in text.split(['.', ':', ';', '|']) {
            let words: Vec<&str> = sentence
                .split(|c: char| !c.is_alphanumeric() && !"'-_".contains(c))
                .filter(|word| !word.is_empty() && *word != "-")
                .collect();
            let text = format!(" {} ", words.join(" "));
            let is_condition = text.starts_with(" Where ")
                && !text.starts_with(" Where to ")
                && sentence.contains(',');
            let text = ALLOWED_PHRASES
                .iter()
                .fold(text.to_lowercase(), |text, allowed| {
                    text.replace(&format!(" {allowed} "), " _ ")
                });
            if is_condition && text.starts_with(" where ") {
                found.push((number, "\"Where\": use if or when".to_owned()));
            }
            for (phrases, advice) in BANNED_PHRASES {
                let used = phrases.iter().filter(|p| text.contains(&format!(" {p} ")));
                found.extend(used.map(|phrase| (number, format!("{phrase:?}: {advice}"))));
            }
        }
    }
    found
}

#[test]
fn comments_and_docs_are_wrapped() {
    each_prose(long_lines);
}

#[test]
fn comments_and_docs_use_plain_language() {
    each_prose(banned_phrases);
}

#[test]
fn prose_rules_report_only_violations() {
    let (words, url) = ("word ".repeat(21), "x".repeat(101));
    for (file, content, expected) in [
        ("a.rs", "/// Drops what\n/// is old.", 1),
        ("a.rs", "// Where the id is empty, it fails.", 1),
        ("run", "# Nobody is told.", 2),
        ("a.md", &words, 1),
        ("a.py", &format!("# {words}"), 1),
        ("a.rs", "/// Where to start, by default.", 0),
        ("a.rs", "/// Where the log ends.\nlet who = 1;", 0),
        ("a.md", "Anyone who calls `tell` on a stand-alone node", 0),
        ("a.md", &format!("| {words} |\n```\nwho {words}\n```"), 0),
        ("a.md", &format!("- [a link]({url})\n<{url}>"), 0),
        ("a.md", &"é ".repeat(50), 0),
    ] {
        let lines = prose(Path::new(file), content);
        let found = [long_lines(&lines), banned_phrases(&lines)].concat();
        assert_eq!(found.len(), expected, "{content}: {found:?}");
    }
}
