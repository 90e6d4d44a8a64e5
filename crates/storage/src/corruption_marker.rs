//! The corruption marker, a file that lists a corrupt store's losses until the caller has recorded them.
//!
//! Repair destroys the evidence: a copy without the corrupt rows reads without errors, and corrected totals
//! match. If the process exited at that point, the next open would find an apparently healthy store that
//! lacks acknowledged writes. The losses are therefore written to this file before any repair. Every open
//! reports them until [`Store::clear_corruption_marker`](crate::raw::Store::clear_corruption_marker) deletes the
//! file.
//!
//! ```text
//! REASON                    why corruption is suspected
//! copy                      if the engine itself reported corruption and must be rebuilt
//! lost                      if node metadata or the last batches may be missing
//! rows                      if any row may be missing, even one that no total covers
//! partition PREFIX DEPTH    for each partition that lacks data
//! ```

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gramme_ring::PartitionId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CorruptionMarker {
    pub(crate) reason: String,
    /// Whether the engine must be rebuilt even if a scan can read all rows. A corrupt index or filter affects
    /// only point lookups.
    pub(crate) needs_rebuild: bool,
    pub(crate) lost_metadata: bool,
    pub(crate) lost_rows: bool,
    pub(crate) partitions: BTreeSet<PartitionId>,
    /// The key hashes of all objects that lost table blocks can affect, or `None` if the damage is not located.
    ///
    /// This is not stored, so the open after an interrupted repair verifies all rows.
    pub(crate) lost_hashes: Option<Vec<RangeInclusive<u64>>>,
    /// The IDs of the tables that were found to be damaged before this open. They are stored in a file of their own,
    /// because they are no loss, and a repair without them merely reads all tables.
    pub(crate) suspect_tables: Vec<u64>,
}

impl CorruptionMarker {
    pub(crate) fn new(reason: &str) -> Self {
        Self { reason: reason.replace('\n', " "), ..Self::default() }
    }

    /// Records that any record and any row may be missing.
    pub(crate) fn lose_everything(&mut self) {
        self.lost_metadata = true;
        self.partitions.insert(PartitionId { prefix: 0, depth: 0 });
    }

    /// Returns `true` if a repair has found or caused losses, which the store must not run without reporting.
    pub(crate) fn has_losses(&self) -> bool {
        self.lost_metadata || self.lost_rows || !self.partitions.is_empty()
    }

    pub(crate) fn encode(&self) -> String {
        let copies = if self.needs_rebuild { "copy\n" } else { "" };
        let lost = if self.lost_metadata { "lost\n" } else { "" };
        let rows = if self.lost_rows { "rows\n" } else { "" };
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|id| format!("partition {} {}\n", id.prefix, id.depth));
        format!("{}\n{copies}{lost}{rows}{}", self.reason, partitions.collect::<String>())
    }

    /// Parses the contents of a corruption marker file.
    ///
    /// An invalid line could have described any loss, so it counts as the loss of everything. So does an empty file.
    pub(crate) fn parse(text: &str) -> Self {
        let (reason, rest) = text.split_once('\n').unwrap_or((text, "?"));
        let mut marker = Self::new(reason);
        for line in rest.lines() {
            let mut words = line.strip_prefix("partition ").into_iter().flat_map(|rest| rest.split(' '));
            let prefix = words.next().map(str::parse);
            let depth = words.next().map(str::parse);
            match (prefix, depth, words.next()) {
                (Some(Ok(prefix)), Some(Ok(depth)), None) => {
                    marker.partitions.insert(PartitionId { prefix, depth });
                }
                _ if line == "copy" => marker.needs_rebuild = true,
                _ if line == "lost" => marker.lost_metadata = true,
                _ if line == "rows" => marker.lost_rows = true,
                _ => marker.lose_everything(),
            }
        }
        marker
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_round_trips_and_invalid_text_means_lost_metadata() {
        let partitions = [(0, 0), (5, 10)].map(|(prefix, depth)| PartitionId { prefix, depth }).into();
        for lost_metadata in [false, true] {
            let marker = CorruptionMarker {
                lost_metadata,
                needs_rebuild: !lost_metadata,
                partitions: Clone::clone(&partitions),
                ..CorruptionMarker::new("a\nb")
            };
            assert_eq!(CorruptionMarker::parse(&marker.encode()), marker);
        }
        assert!(!CorruptionMarker::parse("only why\n").lost_metadata);
        assert!(
            ["", "cut off", "why\npartition 5"]
                .into_iter()
                .all(|text| CorruptionMarker::parse(text).lost_metadata)
        );
    }
}
