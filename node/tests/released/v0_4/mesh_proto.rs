//! The items that version 0.4.0 added to `mesh_proto`.

use std::borrow::Borrow;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use mesh_proto::grant::{Grant, Policy};
use mesh_proto::name::{InvalidName, UserGroup};
use mesh_proto::wire::stream::Refused;
use serde::{Deserialize, Serialize};

constant!(mesh_proto::name::USER_GROUPS_MAX: usize);
const _: () = { // Grant
    fn implements(this: Grant) -> impl Display { this }
};
const _: () = { // Policy
    fn with_default_read(this: Policy, has_default_read: bool) -> Policy { Policy::with_default_read(this, has_default_read) }
};
const _: () = { // Refused
    fn for_everyone(this: Refused) -> Refused { Refused::for_everyone(this) }
    fn is_for_everyone(this: &Refused) -> bool { Refused::is_for_everyone(this) }
};
const _: () = { // UserGroup
    fn as_str(this: &UserGroup) -> &str { UserGroup::as_str(this) }
    fn implements(this: UserGroup) -> impl
        AsRef<str> + Borrow<str> + Clone + Debug + Display + Eq + FromStr<Err = InvalidName> + Hash + Ord + PartialEq +
        PartialOrd + Send + Serialize + Sync + TryFrom<String, Error = InvalidName> + Unpin + for<'de> Deserialize<'de> +
        for<'x> TryFrom<&'x str, Error = InvalidName> { this }
    fn implements_2(this: String) -> impl From<UserGroup> { this }
};
