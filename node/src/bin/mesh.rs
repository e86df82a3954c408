//! The binary `mesh`.

use std::process::ExitCode;

use mesh_os::host::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

pub(crate) fn main() -> ExitCode {
    mesh_os::host::prepare_process();
    match mesh_cli::run(mesh_cli::parse(mesh_commit::version!())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            mesh_cli::print_error(&error);
            error.exit_code()
        }
    }
}
