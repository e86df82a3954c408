//! Lets the roles build `#[non_exhaustive]` structs, for which Rust permits no literal in another crate.

/// Declares such a struct, and an exhaustive one with the same fields that converts into it. `node` exports only the
/// first. After a field is added, the compiler shows each place that must fill it.
macro_rules! built_from {
    ($fields:ident; $($declaration:tt)*) => {
        $($declaration)*
        built_from!(@exhaustive $fields; $($declaration)*);
    };
    (@exhaustive $fields:ident;
        $(#[$attribute:meta])*
        pub struct $name:ident { $($(#[$field_attribute:meta])* pub $field:ident: $type:ty,)* }
    ) => {
        #[doc(hidden)]
        pub struct $fields { $(pub $field: $type,)* }

        impl $fields {
            pub fn build(self) -> $name {
                $name { $($field: self.$field,)* }
            }
        }
    };
}

pub(super) use built_from;
