//! The items that version 0.4.0 added to `node`.

use node::config::Settings;
use node::user::{ReplaceReason, UserClient};

const _: () = { // ReplaceReason
    variants!(ReplaceReason { Nearer; _ });
};
const _: () = { // Settings
    fn set_adopt_denials(this: &mut Settings, adopts: bool) -> &mut Settings { Settings::set_adopt_denials(this, adopts) }
    fn set_read_needs_grant(this: &mut Settings, needs_grant: bool) -> &mut Settings { Settings::set_read_needs_grant(this, needs_grant) }
};
const _: () = { // UserClient
    fn set_prefers_near(this: &UserClient, prefers_near: bool) { UserClient::set_prefers_near(this, prefers_near) }
};
