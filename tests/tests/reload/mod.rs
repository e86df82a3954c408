//! The real binary applies changes of its files at run time: config, certificates, tokens and the deny list.

mod denied;
mod denied_certificates;
mod files;
mod reported;
mod rotation;
mod support;
