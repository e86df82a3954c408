//! The binary `node`: the same program as `mesh`, under its second name.

use std::process::ExitCode;

#[path = "mesh.rs"]
mod mesh;

fn main() -> ExitCode {
    mesh::main()
}
