//! Sets the bucket property `coordinator` for a run.
//!
//! By default, one owner coordinates all puts that depend on a key's value, so the merge rules matter only during
//! failovers. Half of the runs therefore let any owner coordinate, which makes concurrent writes far more common.

use bytes::Bytes;
use gramme_api::{
    ClientRequest, CoordinatorScope, LWW_TYPE, PropertiesChange, PropertiesPatch, Response, Scope,
};
use gramme_object::{DEFAULT_TYPE, REDIS_TYPE};
use gramme_quorum::Quorum;
use rand::RngExt;

use super::Cluster;
use super::pending::{
    CRASH_LOOP_BUCKET, CRDT_BUCKET, EXPIRING_BUCKET, INDEXED_BUCKET, REGISTERS_BUCKET, SESSIONS_BUCKET,
};
use crate::clients::{TIMEOUT_MS, bucket_of};
use crate::history::BucketKind;
use crate::random::fork;

/// The buckets, each with its type, whose workloads check only what concurrent coordinators do.
const CONCURRENT_BUCKETS: [(&str, &str); 3] =
    [(REDIS_TYPE, CRASH_LOOP_BUCKET), (DEFAULT_TYPE, SESSIONS_BUCKET), (LWW_TYPE, SESSIONS_BUCKET)];
/// The buckets of the other additional workloads, each with its type.
const OTHER_BUCKETS: [(&str, &str); 5] = [
    (REDIS_TYPE, INDEXED_BUCKET),
    (REDIS_TYPE, CRDT_BUCKET),
    (REDIS_TYPE, EXPIRING_BUCKET),
    (REDIS_TYPE, REGISTERS_BUCKET),
    (LWW_TYPE, REGISTERS_BUCKET),
];

impl Cluster {
    /// Sets the property `coordinator` of the workloads' buckets, before faults are injected.
    pub(super) fn choose_coordinators(&mut self) {
        let coordinator = match fork(self.settings.seed, "coordinators").random_range(0..4) {
            0 => CoordinatorScope::Cluster,
            1 => CoordinatorScope::Zone,
            _ => CoordinatorScope::Any,
        };
        let buckets: Vec<_> = BucketKind::ALL.into_iter().map(bucket_of).chain(OTHER_BUCKETS).collect();
        self.set_coordinator(&buckets, coordinator);
        self.set_coordinator(&CONCURRENT_BUCKETS, CoordinatorScope::Any);
    }

    /// Lets provisional replicas serve `buckets`. Requests for them must name their own quorums.
    pub(crate) fn set_quorums_of_one(&mut self, buckets: &[(&str, &str)]) {
        let one = Some(Quorum::One);
        self.patch_buckets(buckets, &PropertiesPatch { r: one, w: one, ..PropertiesPatch::default() });
    }

    /// Sets the property `coordinator` of `buckets`, each of which is a bucket type and a name.
    pub(crate) fn set_coordinator(&mut self, buckets: &[(&str, &str)], coordinator: CoordinatorScope) {
        let patch = PropertiesPatch { coordinator: Some(coordinator), ..PropertiesPatch::default() };
        self.patch_buckets(buckets, &patch);
    }

    pub(super) fn patch_buckets(&mut self, buckets: &[(&str, &str)], patch: &PropertiesPatch) {
        let request = |(bucket_type, bucket): (&str, &str)| {
            let bucket = Some(Bytes::copy_from_slice(bucket.as_bytes()));
            let scope = Scope { bucket_type: bucket_type.to_owned(), bucket };
            ClientRequest::SetProperties {
                scope,
                change: PropertiesChange::Set(patch.clone()),
                timeout_ms: TIMEOUT_MS,
            }
        };
        let mut remaining = buckets.to_vec();
        // Retry, since the network may already lose messages.
        for _ in 0..20 {
            let sent: Vec<_> =
                remaining.drain(..).map(|bucket| (bucket, self.send_request(0, request(bucket)))).collect();
            for (bucket, request_id) in sent {
                if !matches!(self.wait_for(request_id), Some(Response::SetProperties(Ok(())))) {
                    remaining.push(bucket);
                }
            }
        }
    }
}
