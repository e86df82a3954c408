//! The items that version 0.4.0 added to `certs`.

use certs::Terms;
use mesh_proto::name::UserGroup;

const _: () = { // Terms
    fields!(Terms { groups: Vec<UserGroup>, is_sso: bool; .. });
    fn with_groups(this: Terms, groups: Vec<UserGroup>) -> Terms { Terms::with_groups(this, groups) }
};
