//! These types were released as safe to use across `catch_unwind`, which the locks inside them do not declare. They
//! are: data behind a lock is consistent between statements.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::observe::log::Log;
#[cfg(feature = "etcd")]
use crate::store::EtcdStore;

impl UnwindSafe for Log {}
impl RefUnwindSafe for Log {}
#[cfg(feature = "etcd")]
impl UnwindSafe for EtcdStore {}
#[cfg(feature = "etcd")]
impl RefUnwindSafe for EtcdStore {}
