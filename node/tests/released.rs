//! The public items of the first release, as rustdoc lists them. This module compiles only while they exist, and while
//! their structs and enums have no new fields or variants. It does not check signatures or generic methods.
//!
//! If it does not compile, change the library: programs of users would break in the same way.

#![allow(
    deprecated,
    elided_lifetimes_in_paths,
    unused_imports,
    unused_variables
)]

/// Takes imports; or a type, its fields or variants in brackets, and its methods and constants.
macro_rules! released {
    (use $($paths:tt)*) => {
        const _: () = { use $($paths)*; };
    };
    (type $path:path [] $($item:ident)*) => {
        const _: fn(&$path) = |_| { $(let _ = <$path>::$item;)* };
    };
    (struct $($path:ident)::+ [$fields:tt] $($item:ident)*) => {
        const _: fn(&$($path)::+) = |$($path)::+ $fields| {};
        released!(type $($path)::+ [] $($item)*);
    };
    (enum $path:path [$($variant:ident $(($($values:tt)*))? $({$($fields:tt)*})?),*] $($item:ident)*) => {
        const _: fn(&$path) = |value| {
            use $path as Released;
            match value { $(Released::$variant $(($($values)*))? $({$($fields)*})? => {})* }
        };
        released!(type $path [] $($item)*);
    };
}

mod certs;
mod mesh_proto;
mod node;
