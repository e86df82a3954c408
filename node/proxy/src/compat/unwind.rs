//! These types were released as safe to use across `catch_unwind`, which the locks inside them do not declare. They
//! are: data behind a lock is consistent between statements.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::router::DialRequest;
use crate::tunnels::Tunnels;

impl UnwindSafe for DialRequest {}
impl RefUnwindSafe for DialRequest {}
impl UnwindSafe for Tunnels {}
impl RefUnwindSafe for Tunnels {}
