//! `mesh session` on systems without Linux's namespaces.

use super::CliError;

#[derive(Debug, clap::Args)]
pub(super) struct SessionArgs {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    _arguments: Vec<std::ffi::OsString>,
}

pub(super) fn run(_: &SessionArgs) -> Result<(), CliError> {
    Err(CliError::Failed(
        "sessions need Linux: run this in a container or a VM, or use `mesh forward`".into(),
    ))
}
