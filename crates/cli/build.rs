//! Selects the options of the linker that make an optimized build smaller.
//!
//! Only a trial shows which linker and which C library a toolchain and its settings select.
#![allow(
    clippy::disallowed_methods,
    reason = "no simulator runs a build script"
)]

use std::{env, fs, path::PathBuf, process::Command};

const OPTIONS: [&str; 2] = [
    // Merges identical functions, of which generic code has many. GNU ld rejects this.
    "-Wl,--icf=all",
    // Stores relocations as bitmaps. With glibc before 2.36, the program would not start.
    "-Wl,-z,pack-relative-relocs",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env::var("PROFILE").as_deref() != Ok("release") || env::var("HOST") != env::var("TARGET") {
        return;
    }
    for option in OPTIONS.into_iter().filter(|it| works(it) == Some(true)) {
        println!("cargo::rustc-link-arg-bins={option}");
    }
}

/// Links an empty program with an option, and runs it.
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
