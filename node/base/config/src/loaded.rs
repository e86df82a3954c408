//! Loads a configuration for an embedding program.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;

use super::load::{EffectiveConfig, Resolved, Sources, resolve};
use super::{ConfigErrors, DenyList, Settings};

/// A validated configuration.
#[derive(Debug, Clone)]
pub struct Loaded {
    settings: Settings,
    /// Warnings, one line each, with place and key.
    pub warnings: Vec<String>,
    /// Every file that was read and every directory that was listed, without duplicates: the config
    /// file, the files that it includes, and the certificates, keys and tokens that these name. A
    /// change to one of them may change the configuration.
    pub files: Vec<PathBuf>,
    effective: EffectiveConfig,
}

/// Reads and merges all layers, and validates the result.
///
/// # Errors
/// The errors of all layers at once.
pub fn load(sources: &Sources) -> Result<Loaded, ConfigErrors> {
    let number = DenyList::next_load_number();
    let mut loaded = resolve(sources)?.into_loaded();
    Arc::make_mut(&mut loaded.settings.0.deny).load_number = number;
    Ok(loaded)
}

impl Resolved {
    /// Returns the public form.
    pub fn into_loaded(self) -> Loaded {
        Loaded {
            settings: self.settings,
            warnings: self
                .warnings
                .into_iter()
                .map(|warning| warning.to_string())
                .collect(),
            files: self.files,
            effective: self.effective,
        }
    }
}

impl Loaded {
    /// Returns all settings.
    #[must_use]
    pub fn into_settings(self) -> Settings {
        self.settings
    }

    /// The effective configuration with all defaults, as a file that [`load`] reads with the same
    /// result from any directory. Keys and tokens appear only as the paths of their files.
    ///
    /// # Errors
    /// If TOML serialization fails, which no loaded configuration causes.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        self.effective.to_toml()
    }

    /// As [`Self::to_toml`], with a comment after each value that names its origin.
    ///
    /// # Errors
    /// As [`Self::to_toml`].
    pub fn to_annotated_toml(&self) -> Result<String, toml::ser::Error> {
        self.effective.to_annotated_toml()
    }

    /// The effective configuration as `config`, and the origin of each value, by key, as `origins`.
    ///
    /// # Errors
    /// As [`Self::to_toml`].
    pub fn to_json(&self) -> Result<Value, toml::ser::Error> {
        self.effective.to_json()
    }
}
