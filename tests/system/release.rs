//! The checks of a release, which `tests/release/run` runs and the ordinary run leaves out. They compile, download, or need
//! the files that `deploy/release` has built, in the directory that `MESH_TEST_DIST` names.

mod archive;
mod arm;
mod compose;
mod containers;
mod debian;
mod dist;
mod embedding;
mod installer;
mod login;
mod mixed_fleet;
mod pods;
mod publish;
mod relay;
mod sources;
mod version;
