//! Finds the commit, and selects the options of the linker.
//!
//! Only this package knows the commit, so a new commit rebuilds no library.
#![allow(
    clippy::disallowed_methods,
    reason = "no simulator runs a build script"
)]

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Names the commit of a build without git. An empty value leaves the commit out.
const COMMIT_VARIABLE: &str = "QUIPU_BUILD_COMMIT";
const COMMIT_DIGITS: usize = 8;

const RELEASE_OPTIONS: [&str; 2] = [
    // Merges identical functions, of which generic code has many. GNU ld rejects this.
    "-Wl,--icf=all",
    // Stores relocations as bitmaps. With glibc before 2.36, the program would not start.
    "-Wl,-z,pack-relative-relocs",
];

/// The tests start the program thousands of times. Relocations take 8 of the 19 ms of a start.
const DEBUG_OPTIONS: [&str; 1] = ["-no-pie"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    name_release();
    if env::var("HOST") != env::var("TARGET") {
        return;
    }
    let options: &[&str] = match env::var("PROFILE").as_deref() {
        Ok("debug") => &DEBUG_OPTIONS,
        _ => &RELEASE_OPTIONS,
    };
    for option in options.iter().filter(|it| works(it) == Some(true)) {
        println!("cargo::rustc-link-arg-bins={option}");
    }
}

fn name_release() {
    println!("cargo::rerun-if-env-changed={COMMIT_VARIABLE}");
    let commit = env::var(COMMIT_VARIABLE).ok().or_else(watch_checkout);
    let mut commit = commit.unwrap_or_default();
    if !commit.bytes().all(|it| it.is_ascii_hexdigit()) {
        println!("cargo::error={COMMIT_VARIABLE} is {commit:?}: use the hash of a commit");
        return;
    }
    commit.truncate(COMMIT_DIGITS);
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=BUILT_COMMIT={commit}");
    match commit.is_empty() {
        true => println!("cargo::rustc-env=BUILT_RELEASE={version}"),
        false => println!("cargo::rustc-env=BUILT_RELEASE={version} ({commit})"),
    }
}

/// Returns the commit of the checkout, and makes cargo run this script again when it changes.
fn watch_checkout() -> Option<String> {
    // An archive can be unpacked inside the repository of another project.
    if git(&["rev-parse", "--show-prefix"])? != "crates/cli/" {
        return None;
    }
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would run the script in each build for a missing file. A packed branch has none
        // until its next commit, which changes the directory.
        let path = git(&["rev-parse", "--git-path", name])?;
        let existing = Path::new(&path).ancestors().find(|it| it.exists())?;
        println!("cargo::rerun-if-changed={}", existing.display());
    }
    // A repository in this format keeps its references in tables. A linked worktree has its own.
    for directory in ["--git-dir", "--git-common-dir"] {
        let tables = Path::new(&git(&["rev-parse", directory])?).join("reftable");
        if tables.exists() {
            println!("cargo::rerun-if-changed={}", tables.display());
        }
    }
    git(&["rev-parse", "--verify", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Links an empty program with an option, and runs it. Only such a trial shows which linker and
/// which C library a toolchain and its settings select.
fn works(option: &str) -> Option<bool> {
    let program = PathBuf::from(env::var_os("OUT_DIR")?).join("trial");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").ok()?;
    let linker = env::var("RUSTC_LINKER").map(|it| format!("-Clinker={it}"));
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc
        .arg(source)
        .arg("-o")
        .arg(&program)
        .args(flags.split('\x1f').filter(|it| !it.is_empty()))
        .args(linker)
        .arg(format!("-Clink-arg={option}"));
    let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
    Some(succeeds(&mut rustc) && succeeds(&mut Command::new(program)))
}
