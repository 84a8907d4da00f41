//! Tests that the modules of a crate do not depend on each other in a cycle.
//!
//! The test compares modules with the same parent. A module depends on everything that it or its
//! submodules name. A module and its own submodules may depend on each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    slice,
};

/// The cycles that remain: the parent of the modules, the modules, and the reason. Remove an entry
/// when its cycle is gone.
const ALLOWED_CYCLES: [(&str, &str, &str); 3] = [
    (
        "model::batch",
        "compression error",
        "an error of a codec names the codec",
    ),
    (
        "storage::log",
        "error manifest segment_repair transfer",
        "`error` contains the errors of all operations, and each operation returns them",
    ),
    (
        "storage::log",
        "scan segment state",
        "a segment scans itself, and its state names its file",
    ),
];

/// The path of a module or an item, without `crate`.
type ItemPath = Vec<String>;

#[derive(Debug, Default)]
struct Module {
    /// The imported names.
    imports: BTreeMap<String, ItemPath>,
    /// The paths in the code.
    used: Vec<ItemPath>,
}

type Modules = BTreeMap<ItemPath, Module>;

#[test]
fn modules_have_no_unexplained_cycles() {
    let mut found = Vec::new();
    let mut manifests = crate::files_in(&["crates"]);
    manifests.retain(|path| path.ends_with("Cargo.toml"));
    for manifest in manifests {
        let directory = manifest.parent().unwrap();
        let source = directory.join("src");
        let roots = ["lib.rs", "main.rs"].map(|name| source.join(name));
        let root = roots.iter().find(|path| path.exists()).unwrap();
        let mut modules = Modules::new();
        read_module(root, &source, Vec::new(), &mut modules);
        let name = directory.file_name().unwrap().to_str().unwrap();
        found.extend(cycles(name, &modules));
    }
    let explains = |(parent, modules): &(String, BTreeSet<String>),
                    allowed: &(&str, &str, &str)| {
        let names: Vec<&str> = allowed.1.split(' ').collect();
        parent == allowed.0 && modules.iter().all(|name| names.contains(&name.as_str()))
    };
    let new: Vec<_> = found
        .iter()
        .filter(|cycle| {
            !ALLOWED_CYCLES
                .iter()
                .any(|allowed| explains(cycle, allowed))
        })
        .collect();
    assert!(new.is_empty(), "modules depend on each other: {new:#?}");
    let gone: Vec<_> = ALLOWED_CYCLES
        .iter()
        .filter(|allowed| !found.iter().any(|cycle| explains(cycle, allowed)))
        .collect();
    assert!(gone.is_empty(), "remove these entries: {gone:#?}");
}

/// Reads a module and its submodules, without tests. `directory` contains the submodules.
fn read_module(file: &Path, directory: &Path, path: ItemPath, modules: &mut Modules) {
    let text = fs::read_to_string(file).unwrap();
    let tokens = tokens(&text);
    let word = |at: usize| tokens.get(at).map_or("", String::as_str);
    let mut module = Module::default();
    let mut children = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let is_test = at >= 7 && tokens[at - 7..at].concat() == "#[cfg(test)]";
        match word(at) {
            // The tests are at the end of a file.
            "mod" if is_test && word(at + 2) == "{" => break,
            "mod" if word(at + 2) == ";" && !is_test => children.push(word(at + 1).to_owned()),
            "use" if word(at + 1) != "<" => {
                at = read_use(&tokens, at + 1, &[], &mut module.imports);
                continue;
            }
            first if word(at + 1) == "::" && is_name(first) => {
                let is_visibility = word(at.saturating_sub(1)) == "in";
                let mut item = vec![first.to_owned()];
                while word(at + 1) == "::" && is_name(word(at + 2)) {
                    item.push(word(at + 2).to_owned());
                    at += 2;
                }
                if !is_visibility {
                    module.used.push(item);
                }
            }
            _ => {}
        }
        at += 1;
    }
    for name in &children {
        let nested = directory.join(name);
        let files = [nested.with_extension("rs"), nested.join("mod.rs")];
        let file = files.iter().find(|path| path.exists()).unwrap();
        let child = [path.as_slice(), slice::from_ref(name)].concat();
        read_module(file, &nested, child, modules);
    }
    modules.insert(path, module);
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Splits source text into names, `::` and single characters. Comments and strings are left out.
fn tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if first == '"' {
            let mut escaped = false;
            let end = rest[1..].find(|c| {
                let ends = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                ends
            });
            end.map_or(rest.len(), |end| end + 2)
        } else if rest.starts_with("'\"'") {
            3
        } else if first.is_alphanumeric() || first == '_' {
            let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
            let end = end.unwrap_or(rest.len());
            tokens.push(rest[..end].to_owned());
            end
        } else if rest.starts_with("::") {
            tokens.push("::".to_owned());
            2
        } else {
            if !first.is_whitespace() {
                tokens.push(first.to_string());
            }
            first.len_utf8()
        };
        rest = &rest[length..];
    }
    tokens
}

/// Reads the imports of a `use` declaration or of a part of it. Returns the position after it.
fn read_use(
    tokens: &[String],
    mut at: usize,
    prefix: &[String],
    imports: &mut BTreeMap<String, ItemPath>,
) -> usize {
    let mut path = prefix.to_vec();
    loop {
        match tokens[at].as_str() {
            "{" => {
                at += 1;
                while tokens[at] != "}" {
                    at = read_use(tokens, at, &path, imports);
                    at += usize::from(tokens[at] == ",");
                }
                return at + 1;
            }
            "::" => at += 1,
            "as" => {
                imports.insert(tokens[at + 1].clone(), path);
                return at + 2;
            }
            "," | "}" | ";" => {
                if path.last().is_some_and(|last| last == "self") {
                    path.pop();
                }
                if let Some(name) = path.last().cloned() {
                    imports.insert(name, path);
                }
                return at;
            }
            name => {
                path.push(name.to_owned());
                at += 1;
            }
        }
    }
}

/// Returns the path of an item from the root of the crate, or `None` if it is in another crate.
fn absolute(modules: &Modules, module: &[String], item: &[String]) -> Option<ItemPath> {
    let (first, rest) = item.split_first()?;
    let base = match first.as_str() {
        "crate" => Vec::new(),
        "self" => module.to_vec(),
        "super" => {
            let (_, parent) = module.split_last()?;
            return match rest.first().is_some_and(|next| next == "super") {
                true => absolute(modules, parent, rest),
                false => Some([parent, rest].concat()),
            };
        }
        name => {
            let child = [module, &[name.to_owned()]].concat();
            if modules.contains_key(&child) {
                child
            } else {
                // An import whose path starts with the imported name refers to another crate.
                let import = modules[module].imports.get(name);
                let import = import.filter(|path| path.first() != Some(first))?;
                absolute(modules, module, import)?
            }
        }
    };
    Some([base.as_slice(), rest].concat())
}

/// Returns the module that defines an item. Follows re-exports.
fn defining_module(modules: &Modules, item: &[String]) -> ItemPath {
    let is_module = |length: &usize| modules.contains_key(&item[..*length]);
    let length = (0..=item.len()).rev().find(is_module).unwrap();
    let (module, rest) = item.split_at(length);
    let import = rest
        .first()
        .and_then(|name| modules[module].imports.get(name));
    match import.and_then(|import| absolute(modules, module, import)) {
        Some(target) if target != item => {
            defining_module(modules, &[target.as_slice(), &rest[1..]].concat())
        }
        _ => module.to_vec(),
    }
}

/// Returns the parent and the names of the modules in each cycle.
fn cycles(name: &str, modules: &Modules) -> Vec<(String, BTreeSet<String>)> {
    let mut graphs = BTreeMap::<&[String], BTreeMap<&str, BTreeSet<String>>>::new();
    for (path, module) in modules {
        for item in module.imports.values().chain(&module.used) {
            let Some(item) = absolute(modules, path, item) else {
                continue;
            };
            let target = defining_module(modules, &item);
            let common = path.iter().zip(&target).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (path.get(common), target.get(common)) {
                let graph = graphs.entry(&path[..common]).or_default();
                graph.entry(from).or_default().insert(to.clone());
            }
        }
    }
    let mut found = BTreeSet::new();
    for (parent, graph) in &graphs {
        let reachable: BTreeMap<&str, BTreeSet<&str>> = graph
            .keys()
            .map(|from| (*from, reachable(graph, from)))
            .collect();
        for (from, targets) in &reachable {
            let cycle = targets.iter().filter(|to| {
                let back = reachable.get(**to);
                back.is_some_and(|back| back.contains(from))
            });
            let cycle: BTreeSet<String> = cycle.map(|name| (*name).to_owned()).collect();
            if !cycle.is_empty() {
                let parent = [&[name.to_owned()], *parent].concat().join("::");
                found.insert((parent, cycle));
            }
        }
    }
    found.into_iter().collect()
}

fn reachable<'a>(graph: &'a BTreeMap<&str, BTreeSet<String>>, from: &str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut open = vec![from];
    while let Some(name) = open.pop() {
        for next in graph.get(name).into_iter().flatten() {
            if seen.insert(next.as_str()) {
                open.push(next);
            }
        }
    }
    seen
}
