//! Sets `cfg(linux)`, which selects the code that only Linux can run.

use std::env;

fn main() {
    println!("cargo::rustc-check-cfg=cfg(linux)");
    // With this variable, a build for Linux has the code of macOS, so that tests can run it.
    println!("cargo::rerun-if-env-changed=MESH_PORTABLE");
    let is_portable = env::var_os("MESH_PORTABLE").is_some_and(|value| !value.is_empty());
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") && !is_portable {
        println!("cargo::rustc-cfg=linux");
    }
}
