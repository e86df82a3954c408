//! What a command needs of its process: the runtime, the log, the sources of a config, and changes of files.

pub(crate) mod logging;
pub(crate) mod runtime;
pub(crate) mod sources;
pub(crate) mod watch;
