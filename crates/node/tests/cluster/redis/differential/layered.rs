//! Runs random steps on collections that are large enough to have several layers, and to be scanned in pages.

use std::collections::BTreeSet;

use anyhow::ensure;
use gramme_testkit::TestCluster;

use super::super::layers::count_patches;
use super::compare::Comparison;
use super::{STEPS_PER_KEY, Tester};

/// The numbers of members in the first writes to a key. Each is too small to absorb the one before it.
const BATCHES: [usize; 3] = [3_000, 150, 20];
const ROUNDS: usize = 20;

struct Collection {
    section: &'static str,
    add: &'static str,
    /// The arguments of `add` for one member.
    member: &'static str,
    scan: &'static str,
    sample: &'static str,
}

const SORTED_SET: Collection = Collection {
    section: "layered-scores",
    add: "ZADD",
    member: "{points} {member}",
    scan: "ZSCAN",
    sample: "ZRANDMEMBER",
};
const COLLECTIONS: [Collection; 4] = [
    Collection {
        section: "layered-hash",
        add: "HSET",
        member: "{member} {points}",
        scan: "HSCAN",
        sample: "HRANDFIELD",
    },
    Collection {
        section: "layered-set",
        add: "SADD",
        member: "{member}",
        scan: "SSCAN",
        sample: "SRANDMEMBER",
    },
    SORTED_SET,
    Collection { section: "layered-names", member: "0 {member}", ..SORTED_SET },
];

impl Tester<'_> {
    /// Tests one key of each kind. Fails if a key rarely has more than one patch.
    pub(super) fn run_layered(&mut self, cluster: &TestCluster, version: u8) -> anyhow::Result<()> {
        for collection in &COLLECTIONS {
            let key = format!("resp{version}-{}", collection.section);
            self.run_steps(key.clone(), 1, |tester| tester.fill(collection))?;
            let mut patches = Vec::new();
            while patches.len() < ROUNDS && !self.has_diverged {
                self.compare_scans(collection)?;
                self.run_steps(key.clone(), STEPS_PER_KEY, |tester| tester.random_step(collection.section))?;
                patches.push(count_patches(cluster, &key)?);
            }
            println!("patches of {key} after each round: {patches:?}");
            let stacked = patches.iter().filter(|count| **count >= 2).count();
            ensure!(self.has_diverged || stacked >= ROUNDS / 3, "{key} had too few layers");
        }
        Ok(())
    }

    fn fill(&mut self, collection: &Collection) -> anyhow::Result<()> {
        self.subject = format!("filling {}", collection.section);
        for count in BATCHES {
            let members =
                (0..count).map(|_| self.expand(collection.member)).collect::<anyhow::Result<Vec<_>>>()?;
            self.send(&format!("{} {} {}", collection.add, self.key, members.join(" ")), &Comparison::Exact)?;
        }
        Ok(())
    }

    /// Compares complete iterations, whose pages differ between servers, and checks that random members exist.
    fn compare_scans(&mut self, collection: &Collection) -> anyhow::Result<()> {
        let scan = format!("{} {}", collection.scan, self.key);
        let width = collection.member.split(' ').count();
        let options = self.expand("{scan-options}")?;
        let [gramme, reference] = &mut self.clients[self.turn];
        let ours = gramme.scan(&scan, &options)?;
        let theirs = reference.scan(&scan, &options)?;
        let difference =
            &BTreeSet::from_iter(ours.chunks(width)) ^ &BTreeSet::from_iter(theirs.chunks(width));
        ensure!(difference.is_empty(), "{scan} with {options} differs in {difference:?}");

        let all = BTreeSet::from_iter(reference.scan(&scan, "COUNT 1000")?);
        let sample = BTreeSet::from_iter(gramme.strings(&format!("{} {} 50", collection.sample, self.key))?);
        ensure!(sample.len() == 50 && sample.is_subset(&all), "{} returned {sample:?}", collection.sample);
        Ok(())
    }
}
