//! The real binary applies changes of its files at run time: config, certificates, tokens and the deny list.

mod audit;
mod auth_files;
mod denied;
mod denied_certificates;
mod drift;
mod embedded;
mod emptied;
mod files;
mod listeners;
mod reported;
mod restarts;
mod revoking;
mod rotation;
mod staged;
mod support;
mod writers;
