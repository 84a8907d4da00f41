//! The public items of `quipu-client` in each release. If one is removed or changed, this module
//! does not compile, and `cargo test --workspace` fails. None of its functions runs.
//!
//! The files of a release never change. For a new release, add a file with its new items.
#![allow(
    dead_code,
    deprecated,
    unused_imports,
    clippy::all,
    reason = "the code only names the items of the releases"
)]

use std::{
    borrow::Cow,
    cmp::{Eq, Ord},
    collections::{BTreeMap, HashMap},
    fmt::{Debug, Display},
    hash::Hash,
    net::IpAddr,
    ops::{Deref, Range},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use http::HeaderMap;
use prost::UnknownEnumValue;
use quipu_client::*;
use tonic::transport::Channel;

/// A module exports these names.
macro_rules! exports {
    ($($module:ident)::+ { $($name:ident),* }) => {
        const _: () = {
            use $($module)::+::{$($name),*};
        };
    };
}

/// A type implements these traits. Generic parameters come first, in square brackets.
macro_rules! implements {
    ([$($generics:tt)*] $type:ty: $($traits:tt)*) => {
        const _: () = {
            fn check<$($generics)*>(it: $type) -> impl $($traits)* {
                it
            }
        };
    };
    ($type:ty: $($traits:tt)*) => {
        implements! { [] $type: $($traits)* }
    };
}

/// A function has this signature. The future of an `async` function is `Send`.
macro_rules! function {
    ($([$($generics:tt)*])? $path:path: async fn($($name:ident: $type:ty),*) -> $output:ty) => {
        function! {
            $([$($generics)*])? $path: fn($($name: $type),*) -> impl Future<Output = $output> + Send
        }
    };
    ($([$($generics:tt)*])? $path:path: const fn($($name:ident: $type:ty),*) -> $output:ty) => {
        const _: () = {
            const fn check<$($($generics)*)?>($($name: $type),*) -> $output {
                $path($($name),*)
            }
        };
    };
    ($([$($generics:tt)*])? $path:path: fn($($name:ident: $type:ty),*) -> $output:ty) => {
        const _: () = {
            fn check<$($($generics)*)?>($($name: $type),*) -> $output {
                $path($($name),*)
            }
        };
    };
}

/// A constant has this type.
macro_rules! constant {
    ($path:path: $type:ty) => {
        const _: $type = $path;
    };
}

/// A struct has these public fields.
macro_rules! fields {
    ($struct:ty { $($field:ident: $type:ty),* }) => {
        const _: fn($struct) = |it| {
            $(let _: $type = it.$field;)*
        };
    };
}

/// A struct has these public fields, and no private field that would rule out a literal.
macro_rules! all_fields {
    ($struct:ty { $($fields:tt)* }) => {
        fields! { $struct { $($fields)* } }
        const _: fn($struct) -> $struct = |it| {
            type Struct = $struct;
            Struct { ..it }
        };
    };
}

/// A struct has exactly these fields, all of them public, so that a literal with them compiles.
macro_rules! literal {
    ($($path:ident)::+ { $($field:ident),* }) => {
        const _: fn() = || {
            let _ = $($path)::+ { $($field: any()),* };
        };
    };
}

/// An enum has these variants.
macro_rules! variants {
    ($enum:ty {
        $($variant:ident $(($($item:ty),*))? $({ $($field:ident: $type:ty),* })?),*
    }) => {
        const _: fn() = || {
            type Enum = $enum;
            $(let _: Enum = Enum::$variant
                $(($(any::<$item>()),*))?
                $({ $($field: any::<$type>()),* })?;)*
        };
    };
}

fn any<T>() -> T {
    unreachable!("the checks only compile")
}

mod release_1c47ca7c;
mod release_23414e22;
mod release_40231c5;
mod release_40231c5_reexports;
mod release_bbb5521;
mod release_bbb5521_reexports;
mod release_f3b5dd26;
mod release_f3b5dd26_literals;
mod release_f3b5dd26_reexports;
mod traits;
