//! Declares an enum whose variants have names in metrics, logs or configs.

/// Declares an enum together with the name of each variant, so that no list can miss one.
///
/// The enum gets `as_str`, with its own visibility. A last line `const ALL;` adds the array of all variants, in the order
/// of the declaration.
///
/// ```text
/// labels! {
///     #[derive(Clone, Copy)]
///     pub enum Operation {
///         Read = "read",
///         Write = "write",
///     }
///     pub(crate) const ALL;
/// }
/// ```
#[doc(hidden)]
#[macro_export]
macro_rules! labels {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident {
            $($(#[$variant_attribute:meta])* $variant:ident = $text:literal,)+
        }
    ) => {
        $(#[$attribute])*
        $visibility enum $name {
            $($(#[$variant_attribute])* $variant,)+
        }

        impl $name {
            /// Returns the name of the variant, as users see it.
            #[must_use]
            $visibility const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }
    };
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident {
            $($(#[$variant_attribute:meta])* $variant:ident = $text:literal,)+
        }
        $list_visibility:vis const ALL;
    ) => {
        $crate::labels! {
            $(#[$attribute])*
            $visibility enum $name {
                $($(#[$variant_attribute])* $variant = $text,)+
            }
        }

        impl $name {
            /// All variants.
            $list_visibility const ALL: [Self; [$($text),+].len()] = [$(Self::$variant),+];
        }
    };
}
