//! Starts and ends this node's builds of secondary indexes and of the key directory, and decides when the node answers queries.
//!
//! All of this happens in global steps, so no shard ever stages a write without the rows of a stored build. The shards do the
//! rest (`shard/src/index/`).
//!
//! Readiness belongs to the node and not to a partition. All data that arrives after a build has started is indexed as it is
//! written, so a new owner or a recovering replica needs no further build.

use gramme_api::{CoordinatorScope, IndexStatus, NodeStatus};
use gramme_base::{ClusterVersion, DecodeError, planted};
use gramme_cluster::{QuorumScope, QuorumSpec, SiteView};
use gramme_coordinator::BucketReads;
use gramme_index::Index;
use gramme_ring::NodeId;
use gramme_shard::{Build, Directory, Ineligible};
use gramme_step::{BatchOp, Effect, MetaRecords, RecordKind, WriteWaiter};
use gramme_wire::peer::{BuildState, IndexProgress, ReplicaStatus};

use crate::global::GlobalStep;

/// The record of this node's builds.
const BUILDS: RecordKind<Vec<StoredBuild>> = RecordKind::new("index-builds");

/// The ID under which the build of the key directory is stored.
const DIRECTORY: u64 = u64::MAX;

/// The durable part of a [`Build`] or a [`Directory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredBuild {
    /// The ID of the index, or [`DIRECTORY`].
    index: u64,
    number: u64,
}

gramme_base::structs! { StoredBuild { index: u64, number: u64; } }

/// Returns the builds that were in use when the node stopped.
pub(crate) fn load_builds(meta: &MetaRecords) -> Result<Vec<StoredBuild>, DecodeError> {
    BUILDS.find(meta).map(Option::unwrap_or_default)
}

impl GlobalStep<'_> {
    /// Resumes the `stored` builds at startup, unless the store has lost anything. Returns the row to store with the loss.
    pub(crate) fn resume_builds(&mut self, stored: &[StoredBuild], has_losses: bool) -> Option<BatchOp> {
        // A loss of objects alone also requires this. A write changes only the rows that differ from those of the stored
        // object. If a lost block has exposed an older object, the rows of its terms are assumed to exist, but were deleted.
        let usable = if has_losses && !planted!(IndexKeepAfterLoss) { &[] } else { stored };
        let builds = self.assign_builds(usable);
        (builds != stored).then(|| BUILDS.row(&builds))
    }

    /// Starts a build for each new index, and ends those of dropped indexes.
    pub(crate) fn on_indexes_changed(&mut self) {
        if planted!(IndexMatchByName) {
            let mut builds: Vec<_> = self.shard.store.indexes.builds().cloned().collect();
            for build in &mut builds {
                build.index = self.cluster.buckets.index(&build.index.name).unwrap_or(&build.index).clone();
            }
            let directory = self.shard.store.indexes.directory();
            self.for_each_shard(|_, shard| shard.store.indexes.set_builds(&builds, directory));
        }
        self.replace_builds(None);
    }

    /// Starts to build the key directory if the cluster version has just come to allow it.
    pub(crate) fn on_cluster_version(&mut self) {
        if self.has_directory() && self.shard.store.indexes.directory().is_none() {
            self.replace_builds(None);
        }
    }

    fn has_directory(&self) -> bool {
        self.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
    }

    /// Replaces the build `number` with a new one, unless that has already happened.
    pub(crate) fn on_index_damaged(&mut self, number: u64) {
        let indexes = &self.shard.store.indexes;
        let report = match indexes.builds().find(|build| build.number == number) {
            Some(build) => Effect::IndexDamaged(Box::new(build.index.name.clone())),
            None if indexes.numbers().any(|other| other == number) => Effect::DirectoryDamaged,
            None => return,
        };
        self.shard.cx.out.push(report);
        self.replace_builds(Some(number));
    }

    fn stored_builds(&self) -> Vec<StoredBuild> {
        let indexes = &self.shard.store.indexes;
        let directory =
            indexes.directory().map(|directory| StoredBuild { index: DIRECTORY, number: directory.number });
        indexes
            .builds()
            .map(|build| StoredBuild { index: build.index.id, number: build.number })
            .chain(directory)
            .collect()
    }

    fn replace_builds(&mut self, damaged: Option<u64>) {
        let mut usable = self.stored_builds();
        usable.retain(|build| Some(build.number) != damaged);
        let builds = self.assign_builds(&usable);
        self.commit(vec![BUILDS.row(&builds)], WriteWaiter::None);
        self.shard.store.indexes.start_cleanup(&self.shard.cx);
        self.for_each_shard(|cluster, shard| shard.context(cluster).drive_indexes());
    }

    /// Gives each index its build in `usable`, or else a new one. Returns the builds, which the caller must store in this step.
    fn assign_builds(&mut self, usable: &[StoredBuild]) -> Vec<StoredBuild> {
        let has_directory = self.has_directory();
        let number_of =
            |index| usable.iter().find(|stored| stored.index == index).map(|stored| stored.number);
        let cx = &mut self.shard.cx;
        let current = &self.shard.store.indexes;
        let mut builds = Vec::new();
        for index in self.cluster.buckets.indexes() {
            let number = number_of(index.id);
            cx.stats.index_builds += u64::from(number.is_none());
            let number = number.unwrap_or_else(|| cx.random() >> 1);
            let is_ready = current.builds().any(|build| build.number == number && build.is_ready);
            builds.push(Build { number, index: index.clone(), is_ready });
        }
        let directory = has_directory.then(|| {
            let number = number_of(DIRECTORY).unwrap_or_else(|| cx.random() >> 1);
            current
                .directory()
                .filter(|directory| directory.number == number)
                .unwrap_or(Directory { number, is_ready: false })
        });
        self.for_each_shard(|_, shard| shard.store.indexes.set_builds(&builds, directory));
        self.update_index_readiness();
        self.stored_builds()
    }

    /// Marks the finished builds as ready, and tells the shards whether the node may answer queries.
    ///
    /// A step that makes a partition ineligible or changes the layout must call this. The opposite changes may be noticed later.
    pub(crate) fn update_index_readiness(&mut self) {
        let mut builds: Vec<_> = self.shard.store.indexes.builds().cloned().collect();
        let mut directory = self.shard.store.indexes.directory();
        let mut is_changed = false;
        let states = builds.iter_mut().map(|build| (build.number, &mut build.is_ready));
        let states =
            states.chain(directory.iter_mut().map(|directory| (directory.number, &mut directory.is_ready)));
        for (number, is_ready) in states.filter(|(_, is_ready)| !**is_ready) {
            *is_ready = self.shards().all(|shard| shard.store.indexes.is_built(&shard.cx, number));
            is_changed |= *is_ready;
        }
        self.shard.cx.stats.indexes_building = builds.iter().filter(|build| !build.is_ready).count() as u64;
        let refusal =
            if builds.is_empty() { Some(ReplicaStatus::IndexBuilding) } else { self.index_refusal() };
        self.for_each_shard(|_, shard| {
            shard.store.indexes.set_refusal(refusal);
            if is_changed {
                shard.store.indexes.set_builds(&builds, directory);
            }
        });
    }

    /// Returns why a partition that is read from this node does not count toward quorums, if there is one.
    fn index_refusal(&self) -> Option<ReplicaStatus> {
        let map = &self.cluster.map;
        let local_id = self.shard.cx.local_id();
        let spec = QuorumSpec::CLUSTER_MAJORITY;
        map.layout().partitions().find_map(|partition| {
            let store = &self.shard_of(partition).store;
            let status = match store.check_eligible(partition) {
                // This node's old replica of the partition may still be being dropped.
                _ if !store.owns(partition) => ReplicaStatus::NotOwner,
                Ok(()) => return None,
                Err(Ineligible::Recovering) => ReplicaStatus::Recovering,
                Err(Ineligible::Unverified) => ReplicaStatus::Unverified,
            };
            let is_read = map.layout().is_any_owner(partition, local_id)
                && map.read_sets(partition, spec).current.owners.contains(&local_id);
            is_read.then_some(status)
        })
    }

    /// Returns the state of each of this node's builds.
    pub(crate) fn index_progress(&self) -> Vec<IndexProgress> {
        let progress = |build: &Build| {
            let parts: Vec<_> =
                self.shards().map(|shard| shard.store.indexes.progress(&shard.cx, build)).collect();
            IndexProgress {
                index: build.index.id,
                state: parts.iter().map(|part| part.state).max().unwrap_or(BuildState::Building),
                percent: (parts.iter().map(|part| usize::from(part.percent)).sum::<usize>() / parts.len())
                    as u8,
                size: parts.iter().map(|part| part.size).sum(),
            }
        };
        self.shard.store.indexes.builds().map(progress).collect()
    }

    /// Returns the status of each index, given the latest reports of the `nodes`.
    pub(crate) fn index_statuses(&self, nodes: &[NodeStatus]) -> Vec<IndexStatus> {
        let map = &self.cluster.map;
        let is_available = |index: &Index| {
            let is_ready = |node: &NodeStatus| {
                node.has_reported && node.is_quorum_eligible && !node.is_building(index.id)
            };
            let can_answer = |owner: &&NodeId| nodes.iter().any(|node| node.id == **owner && is_ready(node));
            let local_id = self.shard.cx.local_id();
            let Some(reads) =
                BucketReads::of(self.cluster, local_id, &index.name.bucket_type, Some(&index.name.bucket))
            else {
                return false;
            };
            let is_site_scoped =
                reads.coordinator != CoordinatorScope::Cluster && map.fits_site(local_id, reads.r);
            let spec = QuorumSpec::new(reads.r, QuorumScope::Cluster);
            let now = self.shard.cx.now.monotonic;
            let view = SiteView { cluster: self.cluster, local_id, now, spec, is_sloppy: false, failed: &[] };
            map.representative_partitions().iter().all(|id| {
                let site = view.choose(local_id, *id, self.all_eligible(), |_| ()).filter(|_| is_site_scoped);
                let scope = site.map_or(QuorumScope::Cluster, |(_, site)| QuorumScope::Site(site));
                let set = map.read_sets(*id, QuorumSpec::new(reads.r, scope)).current;
                set.owners.iter().filter(can_answer).count() >= set.required.into()
            })
        };
        let status = |index: &std::sync::Arc<Index>| IndexStatus {
            index: index.clone(),
            is_available: is_available(index),
        };
        let mut statuses: Vec<_> = self.cluster.buckets.indexes().map(status).collect();
        statuses.sort_by(|one, other| one.index.name.cmp(&other.index.name));
        statuses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_record_matches_golden_file() {
        let builds = vec![StoredBuild { index: 1, number: 2 }];
        gramme_step::check_golden(
            &BUILDS,
            BUILDS.row(&builds),
            &builds,
            include_str!("../tests/golden/index-builds-1.txt"),
        );
    }
}
