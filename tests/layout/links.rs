//! Checks that links between the files of the repository lead somewhere.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{files_in, repository};

fn files() -> Vec<PathBuf> {
    let mut files = files_in(&[
        ".ci", ".github", "benches", "crates", "deploy", "docs", "proto", "tests",
    ]);
    let root = fs::read_dir(repository()).unwrap();
    files.extend(root.map(|entry| entry.unwrap().path()));
    files
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns the lines outside of code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// Returns the anchors of the headings, by GitHub's rule.
fn anchors(page: &str) -> Vec<String> {
    let headings = prose(page).filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        text.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "")
            .replace(' ', "-")
    };
    headings.map(anchor).collect()
}

fn relative_links(page: &str) -> Vec<&str> {
    let outside_code = prose(page).flat_map(|line| line.split('`').step_by(2));
    let inline = outside_code
        .flat_map(|text| text.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next());
    let definitions = prose(page)
        .filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
        .map(|(_, target)| target);
    let links = inline.chain(definitions);
    links.filter(|link| !link.contains(':')).collect()
}

/// Returns the pages that a text names by their path from the root of the repository.
fn named_pages(text: &str) -> Vec<&str> {
    text.split(|c: char| !c.is_alphanumeric() && !"/._-#".contains(c))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && word.contains(".md"))
        .collect()
}

fn resolves(link: &str, directory: &Path, page: &Path) -> bool {
    let Some((file, anchor)) = link.split_once('#') else {
        return directory.join(link).exists();
    };
    let target = match file {
        "" => page.to_owned(),
        _ => directory.join(file),
    };
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).iter().any(|it| it == anchor))
}

#[test]
fn links_and_anchors_resolve() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for path in files() {
        // Directories and binary files have no links.
        let Ok(text) = fs::read_to_string(&path) else {
            continue;
        };
        let (directory, links) = if is_markdown(&path) {
            (path.parent().unwrap().to_owned(), relative_links(&text))
        } else {
            (repository(), named_pages(&text))
        };
        checked += links.len();
        let links = links.iter().filter(|it| !resolves(it, &directory, &path));
        broken.extend(links.map(|link| format!("{}: {link}", path.display())));
    }
    assert!(checked > 200, "the search found only {checked} links");
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn missing_files_and_anchors_are_found() {
    let page = "[a](a.md#b) `[c](d)` [`e`](#f) [g](https://h)\n```\n[i](j)\n```\n[k]: l.md";
    assert_eq!(relative_links(page), ["a.md#b", "#f", "l.md"]);
    assert_eq!(anchors("## A node's `key`\n```\n# b\n```"), ["a-nodes-key"]);
    assert_eq!(named_pages("see docs/kafka.md."), ["docs/kafka.md"]);

    let readme = repository().join("README.md");
    let resolves = |link| resolves(link, &repository(), &readme);
    assert!(resolves("#start") && resolves("README.md#start") && resolves("docs"));
    assert!(!resolves("#missing") && !resolves("missing.md") && !resolves("missing.md#start"));
}
