//! The macros that declare the keys of a section.

use super::checker::Checker;
use super::full_key::FullKey;
use super::key::Key;

/// The values of one table of a config, each of which is `None` after an error. Rules between keys
/// check these, so that one invalid value does not hide other errors.
pub(super) trait Section: 'static {
    /// The descriptions of the keys, in the order of their declaration.
    fn keys() -> Vec<Key>;

    /// Reads all keys of the table at `table`, as in `ingress[0]`.
    fn read(check: &mut Checker<'_>, table: &FullKey) -> Self;
}

/// Declares a [`Section`]. Each key is a doc comment and `name: Type => setting`, and becomes a field
/// with its value and a function that returns its [`Setting`](super::setting::Setting).
///
/// Write `field as name: Type` if the key has another name than its field.
///
/// The first paragraph of the comment is a short noun phrase: errors and example files quote it.
///
/// In a section that is `stored in` a struct, a key with a default, `name: Type = default => setting`, also becomes a
/// field of that struct, and needs no other code. The section's module converts and reloads the other keys.
macro_rules! section {
    ($section:ident, stored in $keys:ident {
        $($(#[doc = $doc:literal])+ $key:ident $(as $name:ident)?: $type:ty $(= $default:expr)? => $setting:expr,)*
    }) => {
        $crate::declare::section! {
            $section { $($(#[doc = $doc])+ $key $(as $name)?: $type => $setting$(.or($default))?,)* }
        }
        $crate::declare::stored_keys! { $keys from $section { $($($key: $type = $default,)?)* } }
    };
    ($section:ident {
        $($(#[doc = $doc:literal])+ $key:ident $(as $name:ident)?: $type:ty => $setting:expr,)*
    }) => {
        #[allow(dead_code, reason = "some sections are read key by key")]
        #[derive(Default)]
        pub(crate) struct $section {
            $(pub(crate) $key: Option<$type>,)*
        }

        impl $section {
            $(pub(crate) fn $key() -> $crate::setting::Setting<$type> {
                $setting.declared([$(stringify!($name),)? stringify!($key)][0], concat!($($doc, "\n"),+))
            })*
        }

        impl $crate::full_key::Table for $section {
            type Section = Self;
        }

        #[allow(dead_code, private_interfaces, reason = "no rule names most keys")]
        impl $crate::full_key::Declared<$section> {
            $($crate::declare::declared_key! { $($name)? $key: $type })*
        }

        impl $crate::declare::Section for $section {
            fn keys() -> Vec<$crate::key::Key> {
                vec![$(Self::$key().key,)*]
            }

            fn read(check: &mut $crate::checker::Checker<'_>, table: &$crate::full_key::FullKey) -> Self {
                Self { $($key: Self::$key().read(check, table),)* }
            }
        }
    };
}

/// Declares the method by which `key!` finds a key. The first name is that in the file.
macro_rules! declared_key {
    ($name:ident $($field:ident)?: $type:ty) => {
        pub(crate) fn $name(&self) -> $crate::full_key::Declared<$type> {
            $crate::full_key::Declared(std::marker::PhantomData)
        }
    };
}

/// Declares the struct with the keys of a section that have a default. A method builds the setting of a key only if
/// its values differ.
macro_rules! stored_keys {
    ($keys:ident from $section:ident { $($key:ident: $type:ty = $default:expr,)* }) => {
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $keys {
            $(pub $key: $type,)*
        }

        impl Default for $keys {
            fn default() -> Self {
                Self { $($key: $default,)* }
            }
        }

        #[allow(unused, reason = "no section needs all methods, and one may have no such key")]
        impl $keys {
            /// Returns the values of a section that was read as a whole, if they are valid.
            pub(super) fn of(section: &$section) -> Option<Self> {
                Some(Self { $($key: section.$key.clone()?,)* })
            }

            /// Reads only these keys of the table at `table`.
            pub(super) fn read(check: &mut $crate::checker::Checker<'_>, table: &$crate::full_key::FullKey) -> Option<Self> {
                $(let $key = $section::$key().read_if_used(check, table);)*
                Some(Self { $($key: $key?,)* })
            }

            /// Checks the values that do not have their default, as those of a file at `table`.
            pub(crate) fn check_keys(&self, check: &mut $crate::checker::Checker<'_>, table: &$crate::full_key::FullKey) {
                let defaults = Self::default();
                $(if self.$key != defaults.$key {
                    $section::$key().check(check, table, &self.$key);
                })*
            }

            /// Reports the keys in which `new` differs, and reverts those that need a restart.
            pub(crate) fn reload(&self, new: &mut Self, table: &str, report: &mut $crate::Reloaded) {
                $(if self.$key != new.$key && !report.record(table, &$section::$key().key) {
                    new.$key.clone_from(&self.$key);
                })*
            }

            /// Returns the name and the text of each key that does not have its default.
            pub(crate) fn texts(&self) -> Vec<(&'static str, String)> {
                let (defaults, mut texts) = (Self::default(), Vec::new());
                $(if self.$key != defaults.$key {
                    texts.push($section::$key().text(&self.$key));
                })*
                texts
            }
        }
    };
}

/// Declares a config struct together with the section that it is read from.
///
/// | group | entry | is a key | is a field |
/// |---|---|---|---|
/// | `required` | `name: Type => setting` | yes | yes |
/// | `optional` | `name: Type = default => setting` | yes | yes |
/// | `other_keys` | `name: Type => setting` | yes | no |
/// | `other_fields` | `name: Type` | no | yes |
/// | `default_fields` | `name: Type = default` | no | yes |
///
/// An entry of `optional` needs no other code. The section's module converts `other_keys` to `other_fields` and
/// `default_fields`, and reloads those. It passes the former to `build`, and assigns the latter afterwards.
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $config:ident from $section:ident;
        $(required {
            $($(#[doc = $req_doc:literal])+ $req:ident: $req_type:ty => $req_setting:expr,)*
        })?
        $(optional {
            $($(#[doc = $opt_doc:literal])+ $opt:ident $(as $opt_name:ident)?: $opt_type:ty = $default:expr => $opt_setting:expr,)*
        })?
        $(other_keys { $($other_keys:tt)* })?
        $(other_fields { $($(#[$field_doc:meta])+ $field:ident: $field_type:ty,)* })?
        $(default_fields { $($(#[$preset_doc:meta])+ $preset:ident: $preset_type:ty = $preset_value:expr,)* })?
    ) => {
        $(#[$attribute])*
        $visibility struct $config {
            $($($(#[doc = $req_doc])+ pub $req: $req_type,)*)?
            $($($(#[doc = $opt_doc])+ pub $opt: $opt_type,)*)?
            $($($(#[$field_doc])+ pub $field: $field_type,)*)?
            $($($(#[$preset_doc])+ pub $preset: $preset_type,)*)?
        }

        $crate::declare::section! {
            $section {
                $($($(#[doc = $req_doc])+ $req: $req_type => $req_setting,)*)?
                $($($(#[doc = $opt_doc])+ $opt $(as $opt_name)?: $opt_type => $opt_setting.or($default),)*)?
                $($($other_keys)*)?
            }
        }

        impl $section {
            /// Builds the config if all of its values are valid.
            pub(crate) fn build(self, $($($field: $field_type,)*)?) -> Option<$config> {
                Some($config {
                    $($($req: self.$req?,)*)?
                    $($($opt: self.$opt?,)*)?
                    $($($field,)*)?
                    $($($preset: $preset_value,)*)?
                })
            }
        }

        #[allow(dead_code, reason = "some configs have no constructor, or are reloaded as a whole")]
        impl $config {
            pub(super) fn with_defaults($($($req: $req_type,)*)? $($($field: $field_type,)*)?) -> Self {
                Self {
                    $($($req,)*)?
                    $($($opt: $default,)*)?
                    $($($field,)*)?
                    $($($preset: $preset_value,)*)?
                }
            }

            /// Checks the fields as the values of a file at `table`, and returns them for the rules between keys. A field
            /// with its default counts as absent, and costs only a comparison. The `other_keys` of the result are `None`.
            #[allow(clippy::needless_update, reason = "some sections have no other keys")]
            pub(crate) fn check_keys(
                &self,
                check: &mut $crate::checker::Checker<'_>,
                table: &$crate::full_key::FullKey,
            ) -> $section {
                $section {
                    $($($req: $section::$req().check(check, table, &self.$req),)*)?
                    $($($opt: {
                        let default: $opt_type = $default;
                        if self.$opt == default {
                            Some(default)
                        } else {
                            $section::$opt().check(check, table, &self.$opt)
                        }
                    },)*)?
                    ..$section::default()
                }
            }

            /// Reports the keys in which `new` differs, and reverts those that need a restart.
            pub(crate) fn reload_keys(
                &self,
                new: &mut Self,
                table: &str,
                report: &mut $crate::reload::Reloaded,
            ) {
                $($($section::$req().reload(&self.$req, &mut new.$req, table, report);)*)?
                $($($section::$opt().reload(&self.$opt, &mut new.$opt, table, report);)*)?
            }
        }
    };
}

pub(super) use {declared_key, section, settings, stored_keys};
