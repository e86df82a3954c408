//! The input, the output and the errors of a command.

pub(crate) mod error;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod print;
pub(crate) mod private_output;
pub(crate) mod program;
pub(crate) mod progress;
pub(crate) mod table;
