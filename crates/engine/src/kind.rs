//! The available storage engines.

use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

#[cfg(feature = "lsm")]
use super::lsm::LsmEngine;
use super::memory::MemoryEngine;
#[cfg(feature = "sled")]
use super::sled::SledEngine;
use super::{Engine, EngineError, EngineSizes};

/// The kind of storage engine that a store uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// The storage engine that is based on the sled 0.34 embedded database.
    #[cfg(feature = "sled")]
    Sled,
    /// The default storage engine, Gramme's own LSM tree.
    #[cfg(feature = "lsm")]
    Lsm,
    /// A storage engine that keeps its rows in an in-memory map, without files. The log retains all data.
    /// Intended for tests and small data sets.
    Memory,
}

impl EngineKind {
    /// All engine kinds in this build, with the default first. The same test suite runs against each.
    pub const ALL: &[Self] = &[
        #[cfg(feature = "lsm")]
        Self::Lsm,
        #[cfg(feature = "sled")]
        Self::Sled,
        Self::Memory,
    ];

    /// Returns the value of the setting `engine` that selects this engine.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            #[cfg(feature = "sled")]
            Self::Sled => "sled",
            #[cfg(feature = "lsm")]
            Self::Lsm => "fjall",
            Self::Memory => "memory",
        }
    }

    /// Returns the number that identifies the engine in a store's identity file.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            #[cfg(feature = "sled")]
            Self::Sled => 1,
            Self::Memory => 2,
            #[cfg(feature = "lsm")]
            Self::Lsm => 4,
        }
    }

    /// Returns the engine with the given [`code`](Self::code), or `None` if this build does not have it.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.code() == code)
    }

    /// Creates an empty engine in `directory`, which must exist and be empty.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if a file cannot be written.
    pub fn create(self, directory: &Path, sizes: EngineSizes) -> Result<Arc<dyn Engine>, EngineError> {
        match self {
            #[cfg(feature = "lsm")]
            Self::Lsm => Ok(Arc::new(LsmEngine::create(directory, sizes)?)),
            _ => self.open(directory, sizes),
        }
    }

    #[cfg_attr(
        not(any(feature = "lsm", feature = "sled")),
        expect(unused_variables, reason = "no engine has files")
    )]
    /// Opens the engine in `directory`.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError`] if the files are missing or corrupt, or cannot be accessed.
    pub fn open(self, directory: &Path, sizes: EngineSizes) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(match self {
            #[cfg(feature = "sled")]
            Self::Sled => Arc::new(SledEngine::open(directory, sizes.cache_bytes)?),
            #[cfg(feature = "lsm")]
            Self::Lsm => Arc::new(LsmEngine::open(directory, sizes)?),
            Self::Memory => Arc::new(MemoryEngine::default()),
        })
    }
}

impl Default for EngineKind {
    fn default() -> Self {
        Self::ALL[0]
    }
}

impl FromStr for EngineKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let names = || Self::ALL.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(", ");
        let found = Self::ALL.iter().copied().find(|kind| kind.name() == name);
        found.ok_or_else(|| format!("unknown engine '{name}'; choose one of {}", names()))
    }
}
