//! Lets the linker merge identical functions in an optimized build, if it can.
//!
//! Generic code has many of them. GNU ld rejects the option, and only a trial shows which linker a
//! toolchain and its settings select.

use std::{env, fs, path::PathBuf, process::Command};

const OPTION: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env::var("PROFILE").as_deref() == Ok("release") && linker_accepts_option() == Some(true) {
        println!("cargo::rustc-link-arg-bins={OPTION}");
    }
}

fn linker_accepts_option() -> Option<bool> {
    let directory = PathBuf::from(env::var_os("OUT_DIR")?);
    fs::write(directory.join("trial.rs"), "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").ok()?;
    let linker = env::var("RUSTC_LINKER").map(|it| format!("-Clinker={it}"));
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc
        .arg(directory.join("trial.rs"))
        .arg("--out-dir")
        .arg(directory)
        .args(["--target", &env::var("TARGET").ok()?])
        .args(flags.split('\x1f').filter(|it| !it.is_empty()))
        .args(linker)
        .arg(format!("-Clink-arg={OPTION}"));
    Some(rustc.output().ok()?.status.success())
}
