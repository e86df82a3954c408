//! The full keys of a config's values, whose names the compiler checks.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use crate::key::{Key, full_key};

/// Where a value is in a config, as in `ingress[0].listen`. The rules find values and report errors by it.
///
/// A rule writes one with [`key!`], so a misspelt or removed key does not compile. The methods are for the parts of a
/// key that come from the user's file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FullKey(Cow<'static, str>);

impl FullKey {
    /// The top level of a config.
    pub(crate) const ROOT: Self = Self::unchecked("");

    /// Only for [`key!`].
    pub(crate) const fn unchecked(text: &'static str) -> Self {
        Self(Cow::Borrowed(text))
    }

    /// Only for [`key!`].
    pub(crate) fn join_unchecked(&self, names: &str) -> Self {
        Self(format!("{self}.{names}").into())
    }

    /// A key that was found by walking through the values of a config.
    pub(crate) fn found(key: String) -> Self {
        Self(key.into())
    }

    /// The table that has this key.
    pub(crate) fn parent(&self) -> Self {
        let (table, _) = self.rsplit_once('.').unwrap_or_default();
        Self(table.to_owned().into())
    }

    /// An entry of this list.
    pub(crate) fn index(&self, index: usize) -> Self {
        Self(format!("{self}[{index}]").into())
    }

    /// A key that the section of this table declares.
    pub(crate) fn declared(&self, key: &Key) -> Self {
        self.entry(key.name)
    }

    /// An entry of this table: one from [`name!`], or one whose name the user has chosen, such as a header or a set.
    pub(crate) fn entry(&self, name: &str) -> Self {
        Self(full_key(self, name).into())
    }
}

impl Deref for FullKey {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FullKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self)
    }
}

/// Returns a [`FullKey`], and fails to compile unless the sections declare it.
///
/// | form | result |
/// |---|---|
/// | `key!(proxy.state_dir)` | `proxy.state_dir`, also as a constant |
/// | `key!(service[index].address)` | `service[3].address` |
/// | `key!(table as site, auth.sso)` | `site[3].auth.sso`, if `table` is `site[3]` |
macro_rules! key {
    ($table:ident as $($outer:ident).+, $first:ident $(. $name:ident)*) => {{
        $crate::full_key::must_be_declared!($($outer)+ $first $($name)*);
        $table.join_unchecked(concat!(stringify!($first) $(, ".", stringify!($name))*))
    }};
    ($($list:ident).+ [$index:expr]) => {
        $crate::full_key::key!($($list).+).index($index)
    };
    ($($list:ident).+ [$index:expr] . $($name:ident).+) => {{
        let table = $crate::full_key::key!($($list).+).index($index);
        $crate::full_key::key!(table as $($list).+, $($name).+)
    }};
    ($first:ident $(. $name:ident)*) => {{
        $crate::full_key::must_be_declared!($first $($name)*);
        $crate::full_key::FullKey::unchecked(concat!(stringify!($first) $(, ".", stringify!($name))*))
    }};
}

/// Returns the name of a key within its table, and fails to compile unless the sections declare it: `name!(site, path)`.
macro_rules! name {
    ($($table:ident).+, $name:ident) => {{
        $crate::full_key::must_be_declared!($($table)+ $name);
        stringify!($name)
    }};
}

/// Follows the names from the top level, in a function that is never called.
macro_rules! must_be_declared {
    ($($name:ident)+) => {
        const _: fn($crate::full_key::Declared<$crate::sections::RootSection>) = |root| {
            root$(.table().$name())+;
        };
    };
}

pub(crate) use {key, must_be_declared, name};

/// Represents a value of the type `T` while the compiler checks a key. For a section, it has one method for each key.
pub(crate) struct Declared<T>(pub(crate) PhantomData<T>);

impl<T: Table> Declared<T> {
    pub(crate) fn table(&self) -> Declared<T::Section> {
        Declared(PhantomData)
    }
}

/// The value of a table, or of a list of tables.
pub(crate) trait Table {
    /// The section that declares the keys of the table.
    type Section;
}

impl<T: Table> Table for Option<T> {
    type Section = T::Section;
}

impl<T: Table> Table for Vec<T> {
    type Section = T::Section;
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_form_writes_the_names_of_the_file() {
        let site = key!(site[3]);
        for (key, expected) in [
            (key!(role), "role"),
            (key!(quic.stream_window), "quic.stream_window"),
            (key!(sso.group[1].claims), "sso.group[1].claims"),
            (key!(site as site, auth.sso), "site[3].auth.sso"),
            (key!(ingress[0].kind), "ingress[0].kind"),
            (key!(sets.agent).entry("a b"), "sets.agent.\"a b\""),
        ] {
            assert_eq!(&*key, expected);
        }
    }
}
