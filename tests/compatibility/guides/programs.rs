//! All programs of the release in one binary, which runs the one by whose name it is called.
#![allow(warnings, reason = "the programs cannot change")]

// The programs of the tutorial use its library by this name.
extern crate self as shop;

use std::{
    env,
    path::Path,
    process::{ExitCode, Termination},
};

pub use tutorial_library::*;

mod fragments;

/// Declares modules without showing them to rustfmt, which also runs while their files are missing.
macro_rules! modules {
    ($($name:ident = $path:literal,)*) => {
        $(#[path = $path] mod $name;)*
    };
}

macro_rules! programs {
    ($($name:ident = $path:literal,)*) => {
        modules!($($name = $path,)*);

        fn run(name: &str) -> ExitCode {
            match name {
                $(stringify!($name) => $name::main().report(),)*
                _ => panic!("there is no program {name}"),
            }
        }
    };
}

modules! {
    common = "target/crates/tools/architectures/examples/common/mod.rs",
    tutorial_library = "target/docs/tutorial-1.rs",
}

programs! {
    concurrent = "target/crates/client/examples/concurrent.rs",
    consume = "target/crates/client/examples/consume.rs",
    first = "target/crates/client/examples/first.rs",
    group = "target/crates/client/examples/group.rs",
    offsets_in_database = "target/crates/client/examples/offsets_in_database.rs",
    produce = "target/crates/client/examples/produce.rs",
    secure = "target/crates/client/examples/secure.rs",
    transform = "target/crates/client/examples/transform.rs",
    webhook = "target/crates/client/examples/webhook.rs",
    worker = "target/crates/client/examples/worker.rs",
    notifications = "target/crates/tools/architectures/examples/notifications.rs",
    orders = "target/crates/tools/architectures/examples/orders.rs",
    pipeline = "target/crates/tools/architectures/examples/pipeline.rs",
    saga = "target/crates/tools/architectures/examples/saga.rs",
    transactions_guide = "target/docs/transactions-1.rs",
    tutorial_orders = "target/docs/tutorial-2.rs",
    tutorial_billing = "target/docs/tutorial-3.rs",
}

/// Stands in for the address `localhost:9093`.
fn broker() -> &'static str {
    env::var("QUIPU_BROKER").unwrap().leak()
}

fn main() -> ExitCode {
    let path = env::args().next().unwrap();
    run(Path::new(&path).file_name().unwrap().to_str().unwrap())
}
