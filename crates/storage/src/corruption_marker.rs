//! What is missing in a damaged store, on disk until its owner has recorded it.
//!
//! Mending destroys the evidence: a copy without the bad rows reads perfectly, and corrected sums fit. If the process ended
//! then, the next opening would find a healthy store that lacks acknowledged writes. So before anything is mended, this file
//! says what is lost, and every opening reports it until [`Store::clear_corruption_marker`](crate::Store::clear_corruption_marker) deletes the file.
//!
//! ```text
//! why the store is in doubt
//! copy                      if the engine itself has reported damage
//! lost                      if records of the node itself, or the last batches, may be missing
//! partition PREFIX DEPTH    for each partition that lacks something
//! ```

use std::collections::BTreeSet;

use gramme_ring::PartitionId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CorruptionMarker {
    pub(crate) reason: String,
    /// The engine must be replaced, even if all rows can be read: a damaged index or filter shows only in single lookups.
    pub(crate) needs_rebuild: bool,
    pub(crate) lost_metadata: bool,
    pub(crate) partitions: BTreeSet<PartitionId>,
}

impl CorruptionMarker {
    pub(crate) fn new(reason: &str) -> Self {
        Self { reason: reason.replace('\n', " "), ..Self::default() }
    }

    pub(crate) fn encode(&self) -> String {
        let copies = if self.needs_rebuild { "copy\n" } else { "" };
        let lost = if self.lost_metadata { "lost\n" } else { "" };
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|id| format!("partition {} {}\n", id.prefix, id.depth));
        format!("{}\n{copies}{lost}{}", self.reason, partitions.collect::<String>())
    }

    /// A line that is not understood may have said anything, so all is lost. The same holds if the file cannot be read.
    pub(crate) fn parse(text: &str) -> Self {
        let (reason, rest) = text.split_once('\n').unwrap_or((text, "lost"));
        let mut marker = Self::new(reason);
        for line in rest.lines() {
            let mut words = line.strip_prefix("partition ").into_iter().flat_map(|rest| rest.split(' '));
            let (prefix, depth) = (words.next().map(str::parse), words.next().map(str::parse));
            match (prefix, depth, words.next()) {
                (Some(Ok(prefix)), Some(Ok(depth)), None) => {
                    marker.partitions.insert(PartitionId { prefix, depth });
                }
                _ if line == "copy" => marker.needs_rebuild = true,
                _ => marker.lost_metadata = true,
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
