//! What is missing in a damaged store, on disk until its owner has recorded it.
//!
//! Mending destroys the evidence: a copy without the bad rows reads perfectly, and corrected sums fit. If the process ended
//! then, the next opening would find a healthy store that lacks acknowledged writes. So before anything is mended, this file
//! says what is lost, and every opening reports it until [`Store::settle`](crate::Store::settle) deletes the file.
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
pub(crate) struct Verdict {
    pub(crate) why: String,
    /// The engine must be replaced, even if all rows can be read: a damaged index or filter shows only in single lookups.
    pub(crate) copies: bool,
    pub(crate) is_lost: bool,
    pub(crate) partitions: BTreeSet<PartitionId>,
}

impl Verdict {
    pub(crate) fn of(why: &str) -> Self {
        Self { why: why.replace('\n', " "), ..Self::default() }
    }

    pub(crate) fn encode(&self) -> String {
        let copies = if self.copies { "copy\n" } else { "" };
        let lost = if self.is_lost { "lost\n" } else { "" };
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|id| format!("partition {} {}\n", id.prefix, id.depth));
        format!("{}\n{copies}{lost}{}", self.why, partitions.collect::<String>())
    }

    /// A line that is not understood may have said anything, so all is lost. The same holds if the file cannot be read.
    pub(crate) fn parse(text: &str) -> Self {
        let (why, rest) = text.split_once('\n').unwrap_or((text, "lost"));
        let mut verdict = Self::of(why);
        for line in rest.lines() {
            let mut words = line.strip_prefix("partition ").into_iter().flat_map(|rest| rest.split(' '));
            let (prefix, depth) = (words.next().map(str::parse), words.next().map(str::parse));
            match (prefix, depth, words.next()) {
                (Some(Ok(prefix)), Some(Ok(depth)), None) => {
                    verdict.partitions.insert(PartitionId { prefix, depth });
                }
                _ if line == "copy" => verdict.copies = true,
                _ => verdict.is_lost = true,
            }
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again_and_nonsense_is_the_worst() {
        let partitions = [(0, 0), (5, 10)].map(|(prefix, depth)| PartitionId { prefix, depth }).into();
        for is_lost in [false, true] {
            let verdict = Verdict {
                is_lost,
                copies: !is_lost,
                partitions: Clone::clone(&partitions),
                ..Verdict::of("a\nb")
            };
            assert_eq!(Verdict::parse(&verdict.encode()), verdict);
        }
        assert!(!Verdict::parse("only why\n").is_lost);
        assert!(["", "cut off", "why\npartition 5"].into_iter().all(|text| Verdict::parse(text).is_lost));
    }
}
