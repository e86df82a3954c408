//! The public items of version 0.1.0 of `certs`, `mesh_proto`, `mesh_quic` and `node`, as rustdoc lists them, and in
//! `v0_2` to `v0_5` those that 0.2.0 to 0.5.0 added. This module compiles only while programs written against these
//! versions compile. Nothing in it runs.
//!
//! If it does not compile, change the library: programs of users would break in the same way.
//!
//! Each public module has a module here, and each type a block. In them:
//!
//! - A function calls the released function of the same name, and has its released signature.
//! - `send` marks the futures that programs can spawn.
//! - `implements` returns its argument as the traits that the type implements.
//! - `Required` implements a trait with its required methods, and `Provided` with all of them.
//!
//! It does not check the values of constants, `UnwindSafe` of most types, or the auto traits of an `impl Trait` result.

#![allow(
    dead_code,
    deprecated,
    unused_imports,
    unused_variables,
    clippy::all,
    clippy::large_futures,
    clippy::needless_pass_by_value,
    clippy::semicolon_if_nothing_returned,
    clippy::unimplemented,
    clippy::wildcard_enum_match_arm
)]

use std::marker::PhantomData;

/// Checks that a module exports these names.
macro_rules! exports {
    ($($module:ident)::+: $($name:ident),*) => {
        use $($module)::+::{$($name as _),*};
    };
}

/// Checks that two modules export the same types under these names.
macro_rules! same_types {
    ($($module:ident)::+ = $($origin:ident)::+: $($name:ident),+) => {
        const _: () = {
            use {$($module)::+ as module, $($origin)::+ as origin};
            $(const _: fn(module::$name) -> origin::$name = |value| value;)+
        };
    };
}

/// Checks the type of a constant.
macro_rules! constant {
    ($name:path: $type:ty) => {
        const _: $type = $name;
    };
}

/// Checks that a place has exactly this type. The separate statement prevents coercions.
macro_rules! has_type {
    ($place:expr, $type:ty) => {
        let found = $crate::released::type_of(&$place);
        let _: std::marker::PhantomData<$type> = found;
    };
}

/// Checks the fields of a struct. Unless they end with `; ..`, it has no others, so programs can write it as a literal.
macro_rules! fields {
    (for[$($generics:tt)*] $struct:ty { $($field:tt: $type:ty),+ $(; $rest:tt)? }) => {
        trait Fields { fn check(&self); }
        impl<$($generics)*> Fields for $struct {
            fn check(&self) {
                let Self { $($field: _,)+ $($rest)? } = self;
                $(has_type!(self.$field, $type);)+
            }
        }
    };
    ($($struct:tt)+) => { fields!(for[] $($struct)+); };
}

/// Checks the variants of an enum. Unless they end with `; _`, it has no others, so a `match` needs no wildcard.
macro_rules! variants {
    (for[$($generics:tt)*] $enum:ty {
        $($variant:ident $(($($value:ty),*))? $({ $($field:ident: $type:ty),* $(; $rest:tt)? })?),* $(; $other:tt)?
    }) => {
        trait Variants { fn check(&self); }
        impl<$($generics)*> Variants for $enum {
            fn check(&self) {
                match self {
                    $(variants!(@pattern $variant $(($($value),*))? $({ $($field,)* $($rest)? })?) => {
                        $(let _: fn($($value),*) -> Self = Self::$variant;)?
                        $($(has_type!(*$field, $type);)*)?
                    })*
                    $($other => {})?
                }
            }
        }
    };
    (@pattern $variant:ident ($($values:tt)*)) => { Self::$variant(..) };
    (@pattern $variant:ident $($fields:tt)?) => { Self::$variant $($fields)? };
    ($($enum:tt)+) => { variants!(for[] $($enum)+); };
}

fn type_of<T: ?Sized>(_: &T) -> PhantomData<T> {
    PhantomData
}

/// Checks that a program can spawn this future.
fn send<F: Future + Send>(future: F) -> F {
    future
}

#[rustfmt::skip]
mod certs;
#[rustfmt::skip]
mod mesh_proto;
#[rustfmt::skip]
mod mesh_proto_state;
#[rustfmt::skip]
mod mesh_proto_wire;
#[rustfmt::skip]
mod mesh_quic;
#[rustfmt::skip]
mod node_cli;
#[rustfmt::skip]
mod node_config;
#[rustfmt::skip]
mod node_parts;
#[rustfmt::skip]
mod node_reports;
#[rustfmt::skip]
mod node_roles;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;

/// Types with locks inside.
const _: () = {
    const fn unwinds<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    unwinds::<node::log::Log>();
    unwinds::<node::proxy::router::DialRequest>();
    unwinds::<node::proxy::tunnels::Tunnels>();
    #[cfg(feature = "etcd")]
    unwinds::<node::store::EtcdStore>();
};
