//! Reads and verifies a backup, one pack at a time.

use anyhow::Context;
use gramme_admin::rows::Row;

use crate::encryption::{Identities, read_all};
use crate::location::{Directory, Location};
use crate::manifest::{Manifest, Settings};
use crate::pack::{Pack, read_catalog};

/// Access to the contents of one backup. Several threads may read different packs.
pub struct Reader<'a> {
    location: &'a Location,
    manifest: Manifest,
    identities: &'a Identities,
    packs: Vec<Pack>,
}

impl<'a> Reader<'a> {
    /// Opens a backup. `identities` are needed only to read the rows and settings of an encrypted backup.
    ///
    /// # Errors
    /// Fails if the backup's catalog is missing or corrupt.
    pub fn open(
        location: &'a Location,
        manifest: Manifest,
        identities: &'a Identities,
    ) -> anyhow::Result<Self> {
        let packs = read_catalog(location, &manifest)?;
        Ok(Self { location, manifest, identities, packs })
    }

    /// Returns the backup's manifest.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the backup's packs. Each key is in exactly one of them.
    #[must_use]
    pub fn packs(&self) -> &[Pack] {
        &self.packs
    }

    /// Reads the bucket properties, secondary index definitions and users.
    ///
    /// # Errors
    /// Fails if their file is missing or corrupt, or if no identity can decrypt it.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        let file = self.location.read_data(&self.manifest.settings)?;
        let json = read_all(self.identities.unseal(file, &self.manifest.recipients)?)?;
        serde_json::from_slice(&json).context("cannot parse the properties, indexes and users of the backup")
    }

    /// Returns the backup's rows in a pack, in the order of their key hashes. Only the compressed pack is held in memory.
    ///
    /// An item is an error if the pack is missing or corrupt, or if no identity can decrypt it. The caller must then stop.
    pub fn rows(&self, pack: &Pack) -> impl Iterator<Item = anyhow::Result<Row>> {
        let file = self.location.read_data(&pack.rows);
        let (input, error) =
            match file.and_then(|file| self.identities.unseal(file, &self.manifest.recipients)) {
                Ok(input) => (Some(input), None),
                Err(error) => (None, Some(Err(error))),
            };
        let rows = input.into_iter().flat_map(move |mut input| {
            (0..pack.row_count as usize).filter_map(move |at| {
                let row = Row::read_from(&mut input).map_err(anyhow::Error::from);
                let row = row.and_then(|row| row.context("the file lacks rows"));
                let row = row.with_context(|| self.location.describe(Directory::Data, &pack.rows.name));
                (pack.is_live(at) || row.is_err()).then_some(row)
            })
        });
        error.into_iter().chain(rows)
    }

    /// Verifies the checksum of the settings. Also decodes them, unless that needs a private key and there is none.
    ///
    /// # Errors
    /// Fails if their file is missing or corrupt, or if there are identities and none can decrypt it.
    pub fn verify_settings(&self) -> anyhow::Result<()> {
        match self.can_decode() {
            true => self.settings().map(drop),
            false => self.location.read_data(&self.manifest.settings).map(drop),
        }
    }

    /// Verifies a pack as [`Self::verify_settings`] does the settings.
    ///
    /// # Errors
    /// Fails under the same conditions.
    pub fn verify(&self, pack: &Pack) -> anyhow::Result<()> {
        self.location.read_data(&pack.index)?;
        match self.can_decode() {
            true => self.rows(pack).try_for_each(|row| row.map(drop)),
            false => self.location.read_data(&pack.rows).map(drop),
        }
    }

    fn can_decode(&self) -> bool {
        self.manifest.recipients.is_empty() || !self.identities.is_empty()
    }
}
