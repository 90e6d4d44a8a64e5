//! Writes a backup, reusing the rows that the previous one has stored.
//!
//! The key hashes are divided into four *lanes*, which run concurrently and share no pack. A lane passes over its
//! hashes once, in ascending order. It holds only the indexes of the packs that overlap its current range, and one
//! unfinished pack.
//!
//! Packs are not compacted by copying, because that would need the private key. Instead, a backup ignores a pack that is
//! no longer worth keeping, and therefore reads its live rows from the cluster again.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{bail, ensure};
use gramme_admin::rows::Row;
use gramme_base::{Codec, NewerFormatError};

use crate::encryption::{IndexKey, Recipient, compress, seal};
use crate::location::{Directory, Location, warn};
use crate::manifest::{Cluster, Gaps, Manifest, Name, Settings};
use crate::pack::{IndexEntry, Pack, position, read_catalog};

const LANE_BITS: u32 = 2;
/// The size of the rows, before compression, at which a pack is written.
const PACK_BYTES: usize = 16 << 20;
/// The number of rows at which a pack is written. It limits an index to 1 MiB of memory.
const PACK_ROWS: usize = 32_768;
/// The number of earlier backups whose packs a backup may reuse. A lane holds one index of each in memory.
const MAX_GENERATIONS: usize = 32;
/// The share of all live bytes that one backup may store again in order to drop packs.
const MAX_REWRITE_PERCENT: u64 = 4;

/// The stored rows on which a new backup builds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// Reuses the rows of the newest backup, if it has the same recipients.
    Newest,
    /// Stores every row again.
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    /// The manifest may exist, even if writing it has failed.
    Committing,
}

/// A backup that is being written. It has no effect on other backups until it is [committed](Self::commit).
///
/// Dropping it before the commit deletes the files that it has written.
pub struct Writer<'a> {
    location: &'a Location,
    name: Name,
    cluster: Cluster,
    started_at_ms: u64,
    recipients: Vec<Recipient>,
    index_key: IndexKey,
    reusable: Vec<Pack>,
    next_pack: AtomicU32,
    stage: Stage,
}

impl<'a> Writer<'a> {
    /// Begins a backup. `started_at_ms` is in Unix milliseconds. The backup is encrypted if there are `recipients`.
    ///
    /// # Errors
    /// Fails if the location cannot be written, holds the backups of another cluster, or holds encrypted backups although
    /// there are no `recipients`.
    pub fn begin(
        location: &'a Location,
        cluster: Cluster,
        started_at_ms: u64,
        mut recipients: Vec<Recipient>,
        index_key: IndexKey,
        base: Base,
    ) -> anyhow::Result<Self> {
        recipients.sort();
        recipients.dedup();
        let newest = newest_manifest(location, started_at_ms)?;
        if let Some(newest) = &newest {
            let other = &newest.cluster.name;
            ensure!(
                newest.cluster.id == cluster.id,
                "{location} contains backups of another cluster, '{other}'; choose another location"
            );
            ensure!(
                newest.recipients.is_empty() || !recipients.is_empty(),
                "the backups in {location} are encrypted; add --recipient, or choose another location"
            );
        }
        let newest = newest.filter(|newest| base == Base::Newest && newest.recipients == recipients);
        let name = Name::generate(started_at_ms);
        let next_pack = AtomicU32::new(0);
        let reusable = Vec::new();
        let stage = Stage::Copying;
        let mut writer = Self {
            location,
            name,
            cluster,
            started_at_ms,
            recipients,
            index_key,
            reusable,
            next_pack,
            stage,
        };
        let claimed = newest.as_ref().map_or(&[][..], |newest| &newest.packs);
        location.write(Directory::Pending, &writer.name.json_file(), serde_json::to_vec(claimed)?)?;
        // If the manifest still exists, whoever removes it later will see the claim on its packs.
        if let Some(newest) = newest
            && location.find_manifest(&newest.name)?.is_some()
        {
            writer.reusable = reusable_packs(location, &newest)?;
        }
        Ok(writer)
    }

    /// Returns the lanes, which together cover all key hashes.
    #[must_use]
    pub fn lanes(&self) -> Vec<Lane<'_>> {
        let lane = |number: u64| {
            let first = number << (64 - LANE_BITS);
            let hashes = first..=first | u64::MAX >> LANE_BITS;
            let positions = position(first)..=position(*hashes.end());
            let mut upcoming: Vec<_> =
                self.reusable.iter().filter(|pack| positions.contains(&pack.first)).collect();
            upcoming.sort_by_key(|pack| std::cmp::Reverse(pack.first));
            let open = Vec::new();
            let stored = BTreeMap::new();
            let finished = Vec::new();
            Lane {
                writer: self,
                hashes,
                upcoming,
                open,
                stored,
                rows: Vec::new(),
                index: Vec::new(),
                finished,
            }
        };
        (0..1 << LANE_BITS).map(lane).collect()
    }

    /// Completes the backup with the output of all lanes. `finished_at_ms` is a time after the last row was read.
    ///
    /// # Errors
    /// Fails if the location cannot be written, or if the backup took so long that its files may have been deleted.
    ///
    /// # Panics
    /// Panics if the output of a lane is missing.
    pub fn commit(
        mut self,
        lanes: Vec<LaneOutput>,
        settings: &Settings,
        gaps: Gaps,
        cluster_version: u8,
        finished_at_ms: u64,
    ) -> anyhow::Result<Manifest> {
        assert_eq!(lanes.len(), 1 << LANE_BITS, "every lane must finish");
        let Self { location, name, recipients, .. } = &self;
        let packs: Vec<Pack> = lanes.into_iter().flat_map(|lane| lane.0).collect();
        let settings = seal(&serde_json::to_vec(settings)?, recipients)?;
        let settings = location.write_data(format!("{name}.settings"), settings)?;
        let catalog = location.write_data(format!("{name}.catalog"), compress(&packs.to_bytes())?)?;
        let is_new = |pack: &&Pack| Name::of_file(pack.name()).as_ref() == Some(name);
        let other_bytes = settings.bytes + catalog.bytes;
        let manifest = Manifest {
            name: name.clone(),
            cluster: self.cluster.clone(),
            cluster_version,
            started_at_ms: self.started_at_ms,
            finished_at_ms,
            gaps,
            keys: packs.iter().map(Pack::keys).sum(),
            bytes: other_bytes + packs.iter().map(Pack::stored_bytes).sum::<u64>(),
            added_bytes: other_bytes + packs.iter().filter(is_new).map(Pack::stored_bytes).sum::<u64>(),
            recipients: recipients.clone(),
            settings,
            catalog,
            packs: packs.iter().map(|pack| pack.name().to_owned()).collect(),
        };
        if location.read(Directory::Pending, &name.json_file())?.is_none() {
            bail!(
                "another backup considered this one abandoned, and may have deleted its files; run it again"
            );
        }
        self.stage = Stage::Committing;
        self.location.write(Directory::Manifests, &self.name.json_file(), manifest.encode()?)?;
        Ok(manifest)
    }

    /// Deletes the claim, and the data files unless a manifest may name them.
    fn release(&self) -> anyhow::Result<()> {
        let Self { location, name, .. } = self;
        if self.stage == Stage::Copying {
            for file in location.list(Directory::Data)? {
                if Name::of_file(&file.name).as_ref() == Some(name) {
                    location.delete(Directory::Data, &file.name)?;
                }
            }
        }
        location.delete(Directory::Pending, &name.json_file())
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        // If this fails, the claim and the files expire like those of a killed process.
        let _ = self.release();
    }
}

/// Returns the newest manifest that is readable, and is not dated after `now_ms` unless all are.
fn newest_manifest(location: &Location, now_ms: u64) -> anyhow::Result<Option<Manifest>> {
    let mut fallback = Ok(None);
    for name in location.names()?.iter().rev() {
        match location.manifest(name) {
            Ok(manifest) if manifest.is_in_future(now_ms) => {
                warn(&format!("the backup {name} is dated in the future; check the clocks of the nodes"));
                fallback = Ok(Some(manifest));
            }
            Ok(manifest) => return Ok(Some(manifest)),
            Err(error) if error.is::<NewerFormatError>() => return Err(error),
            Err(error) => {
                warn(&format!("{error:#}; ignoring that backup"));
                // Without any manifest, it is unknown whose backups these are, and whether they are encrypted.
                fallback = Err(error.context("no earlier backup is readable; choose another location"));
            }
        }
    }
    fallback
}

/// Returns the packs of a backup that are present and worth keeping.
fn reusable_packs(location: &Location, manifest: &Manifest) -> anyhow::Result<Vec<Pack>> {
    let mut packs = read_catalog(location, manifest).unwrap_or_else(|error| {
        warn(&format!("{error:#}; storing all keys again"));
        Vec::new()
    });
    let sizes: BTreeMap<_, _> =
        location.list(Directory::Data)?.into_iter().map(|file| (file.name, file.bytes)).collect();
    packs.retain(|pack| {
        let is_present = sizes.get(&pack.rows.name) == Some(&pack.rows.bytes);
        if !is_present {
            let path = location.describe(Directory::Data, &pack.rows.name);
            warn(&format!("{path} is missing or truncated; storing its keys again"));
        }
        is_present
    });
    drop_wasteful(&mut packs);
    Ok(packs)
}

/// Removes the packs of the smallest generations beyond [`MAX_GENERATIONS`], and those that are mostly obsolete, as far as
/// [`MAX_REWRITE_PERCENT`] allows. A *generation* consists of the packs that one backup has written.
fn drop_wasteful(packs: &mut Vec<Pack>) {
    // The smallest of too many generations always fits within the budget.
    const _: () = assert!(MAX_GENERATIONS as u64 * MAX_REWRITE_PERCENT >= 100);
    let mut generations = BTreeMap::<_, u64>::new();
    for pack in packs.iter() {
        *generations.entry(Name::of_file(pack.name())).or_default() += pack.live_bytes;
    }
    let mut budget = generations.values().sum::<u64>() * MAX_REWRITE_PERCENT / 100;
    let mut spend = |bytes: u64| budget.checked_sub(bytes).map(|rest| budget = rest).is_some();
    while generations.len() > MAX_GENERATIONS
        && let Some((smallest, bytes)) = generations.iter().min_by_key(|(_, bytes)| **bytes)
        && spend(*bytes)
    {
        generations.remove(&smallest.clone());
    }
    packs.retain(|pack| generations.contains_key(&Name::of_file(pack.name())));
    packs.sort_by_key(|pack| pack.live_bytes);
    packs.retain(|pack| pack.live_bytes >= pack.row_bytes / 2 || !spend(pack.live_bytes));
}

/// A reusable pack that a lane has reached.
struct OpenPack<'a> {
    pack: &'a Pack,
    index: Vec<IndexEntry>,
    /// The rows that belong to the new backup, in the form of [`Pack::live`].
    live: Vec<u8>,
    live_bytes: u64,
}

/// The place of a stored row: indexes into [`Lane::open`] and [`OpenPack::index`].
#[derive(Clone, Copy)]
struct Place {
    pack: usize,
    row: usize,
}

/// The writer of one range of key hashes. A row belongs to the backup only if it is kept or added here.
pub struct Lane<'a> {
    writer: &'a Writer<'a>,
    hashes: RangeInclusive<u64>,
    /// The reusable packs that the lane has not reached, the next one last.
    upcoming: Vec<&'a Pack>,
    open: Vec<OpenPack<'a>>,
    /// The previous backup's rows in the current range, by position and digest.
    stored: BTreeMap<(u32, u128), Place>,
    /// The rows and index of the unfinished pack.
    rows: Vec<u8>,
    index: Vec<IndexEntry>,
    finished: Vec<Pack>,
}

/// The packs of a finished [`Lane`].
pub struct LaneOutput(Vec<Pack>);

impl Lane<'_> {
    /// Returns the key hashes that the lane covers.
    #[must_use]
    pub fn hashes(&self) -> RangeInclusive<u64> {
        self.hashes.clone()
    }

    /// Makes `hashes` the current range. It must follow all earlier ranges, and consist of whole Merkle leaves.
    pub fn advance(&mut self, hashes: RangeInclusive<u64>) {
        let first = position(*hashes.start());
        let last = position(*hashes.end());
        self.close_packs(|pack| pack.last < first);
        while let Some(pack) = self.upcoming.pop_if(|pack| pack.first <= last) {
            let Writer { location, index_key, .. } = self.writer;
            match pack.read_index(location, index_key) {
                Ok(index) => {
                    let live = vec![0; index.len().div_ceil(8)];
                    self.open.push(OpenPack { pack, index, live, live_bytes: 0 });
                }
                Err(error) => warn(&format!("{error:#}; storing the keys of that pack again")),
            }
        }
        self.stored.clear();
        for (at, OpenPack { pack, index, .. }) in self.open.iter().enumerate() {
            let start = index.partition_point(|entry| entry.position < first);
            let entries = (start..).zip(&index[start..]).take_while(|(_, entry)| entry.position <= last);
            for (row, entry) in entries.filter(|(row, _)| pack.is_live(*row)) {
                self.stored.insert((entry.position, entry.digest), Place { pack: at, row });
            }
        }
    }

    /// Keeps the stored rows of a Merkle leaf in the current range, if their number and the wrapping sum of their digests
    /// equal those of the leaf. Otherwise, returns `false`, and the caller must [add](Self::add) all rows of the leaf.
    pub fn keep_leaf(&mut self, hashes: RangeInclusive<u64>, count: u64, sum: u128) -> bool {
        let rows = self.stored.range((position(*hashes.start()), 0)..=(position(*hashes.end()), u128::MAX));
        let digests = rows.clone().map(|((_, digest), _)| *digest);
        let is_unchanged =
            digests.clone().count() as u64 == count && digests.fold(0, u128::wrapping_add) == sum;
        if is_unchanged {
            for (_, place) in rows {
                self.open[place.pack].keep(place.row);
            }
        }
        is_unchanged
    }

    /// Adds a row of the current range, with its Merkle `digest`. Stores it only if the previous backup has not.
    ///
    /// # Errors
    /// Fails if rows are not added in the order of their hashes, or if a pack cannot be written.
    pub fn add(&mut self, row: &Row, digest: u128) -> anyhow::Result<()> {
        let position = position(row.hash);
        let is_in_order = self.index.last().is_none_or(|previous| previous.position <= position);
        ensure!(is_in_order && self.hashes.contains(&row.hash), "the node sent rows out of order");
        if let Some(place) = self.stored.get(&(position, digest)) {
            self.open[place.pack].keep(place.row);
            return Ok(());
        }
        let start = self.rows.len();
        row.write_to(&mut self.rows);
        // The size of a row is limited to far less than 4 GiB.
        self.index.push(IndexEntry { position, digest, bytes: (self.rows.len() - start) as u32 });
        if self.rows.len() >= PACK_BYTES || self.index.len() == PACK_ROWS {
            self.write_pack()
        } else {
            Ok(())
        }
    }

    /// Writes the remaining rows.
    ///
    /// # Errors
    /// Fails if a pack cannot be written.
    pub fn finish(mut self) -> anyhow::Result<LaneOutput> {
        self.close_packs(|_| true);
        self.write_pack()?;
        Ok(LaneOutput(self.finished))
    }

    fn close_packs(&mut self, is_passed: impl Fn(&Pack) -> bool) {
        for OpenPack { pack, live, live_bytes, .. } in self.open.extract_if(.., |open| is_passed(open.pack)) {
            if live_bytes > 0 {
                self.finished.push(Pack { live: live.into(), live_bytes, ..pack.clone() });
            }
        }
    }

    fn write_pack(&mut self) -> anyhow::Result<()> {
        let (Some(first), Some(last)) = (self.index.first(), self.index.last()) else { return Ok(()) };
        let Writer { location, name, recipients, index_key, next_pack, .. } = self.writer;
        let number = next_pack.fetch_add(1, Ordering::Relaxed);
        let mut live = vec![0; self.index.len().div_ceil(8)];
        for row in 0..self.index.len() {
            live[row / 8] |= 1 << (row % 8);
        }
        self.finished.push(Pack {
            rows: location.write_data(format!("{name}-{number}.rows"), seal(&self.rows, recipients)?)?,
            index: location
                .write_data(format!("{name}-{number}.index"), index_key.seal(&self.index.to_bytes())?)?,
            first: first.position,
            last: last.position,
            // `PACK_ROWS` limits the number of rows.
            row_count: self.index.len() as u32,
            row_bytes: self.rows.len() as u64,
            live: live.into(),
            live_bytes: self.rows.len() as u64,
        });
        self.rows.clear();
        self.index.clear();
        Ok(())
    }
}

impl OpenPack<'_> {
    fn keep(&mut self, row: usize) {
        self.live[row / 8] |= 1 << (row % 8);
        self.live_bytes += u64::from(self.index[row].bytes);
    }
}
