//! The metrics of a replica.
//!
//! A field's name is the name of its metric, and its doc comment is the help text. See [`gramme_base::stats!`] for the conventions.

gramme_base::stats! {
    /// A replica's gauges, and its counters since the node started.
    pub struct Stats {
        counters {
            /// Client gets that this node coordinated.
            gets_coordinated,
            /// Range queries on key groups that this node coordinated.
            range_queries_coordinated,
            /// Gets and range queries that this node ran for watches. They also count as coordinated.
            watch_reads,
            /// Notifications that this node received because a watched key or key group changed on a replica.
            watch_notifications,
            /// Watches that were rejected because too many were waiting.
            watches_rejected,
            /// Client gets that failed after they had started, for example because the read quorum was not met.
            gets_failed,
            /// Additional rounds of requests that gets needed because replicas disagreed or lacked a session's writes.
            gets_second_round,
            /// Gets, including the reads before writes, that started with only as many owners as their quorum needs.
            gets_from_quorum,
            /// Client gets that the local replica served, after another owner had confirmed it if the quorum needs one.
            gets_served_locally,
            /// Client gets that started on the local replica and then needed a quorum read, usually because of a concurrent write.
            gets_unconfirmed,
            /// Gets that queried the remaining owners because a reply was late.
            gets_hedged,
            /// Gets that were restarted because the partition's owners changed.
            gets_restarted,
            /// Large values that this node omitted from read responses to coordinators.
            values_omitted,
            /// Queries sent to replicas to fetch an omitted value or to check whether a version was superseded.
            version_queries,
            /// Puts and deletes that this node coordinated.
            puts_coordinated,
            /// Puts and deletes that failed because the write quorum was not met.
            puts_failed,
            /// Puts and deletes that this node forwarded to an owner of the key.
            puts_forwarded,
            /// Forwarded puts and deletes whose outcome is unknown.
            puts_forwarded_unknown,
            /// Puts and deletes that this node relayed for a node that cannot reach the key's coordinator.
            puts_relayed,
            /// Reads, plain `SET` commands and locks that did without their key's coordinator, because it was silent or had failed.
            requests_unordered,
            /// Gets that waited for a lock or for earlier writes, or whose key's coordinator was slow or changing.
            gets_awaited_writes,
            /// Commands, transactions and pipelines that have locked their keys.
            locks_acquired,
            /// Times that a command, transaction or pipeline had to wait for a locked key.
            locks_awaited,
            /// Locks that ended early, because their holder or coordinator had failed, or because they had lasted for a minute.
            locks_revoked,
            /// Times that this node has become degraded.
            degradations,
            /// Puts and deletes that waited at this node while their key changed its coordinator.
            puts_awaited_coordinator,
            /// Puts that were rejected because the key has too many siblings.
            puts_too_many_siblings,
            /// Puts and deletes that were restarted because the partition's owners changed.
            puts_restarted,
            /// Retried puts and deletes that received the result of the original request and were not applied again.
            puts_deduplicated,
            /// CRDT writes that shared the put of another request, because both were waiting for the same key.
            puts_combined,
            /// Writes of a patch that were sent again with further layers of the collection, because a replica lacked them.
            collection_writes_resent,
            /// Puts with scripts or transactions that this node passed to its script threads.
            script_batches,
            /// Operations on strict keys that this node proposed, including reads.
            strict_operations,
            /// Ballots that this node started. Each makes it the proposer for the strict keys of one partition.
            strict_ballots,
            /// Attempts of strict operations that an owner rejected, because another node had a higher ballot.
            strict_conflicts,
            /// Versions of strict keys that were written again unchanged, or as tombstones after their expiry.
            strict_rewrites,
            /// Operations on strict keys that failed for lack of a majority, after a conflict, or at their deadline.
            strict_failed,
            /// Client requests that were rejected because this node or the key's owners were overloaded.
            requests_overloaded,
            /// Requests from other nodes that were deferred until this node had the sender's layout.
            requests_deferred,
            /// Replica reads that this node accepted from other coordinators.
            replica_reads,
            /// Replica writes that this node accepted from other coordinators, excluding writes stored as hints.
            replica_writes,
            /// Replica writes that were rejected because too much work was waiting for the disk.
            replica_requests_overloaded,
            /// Incoming versions that were rejected because they had already been superseded on this node.
            superseded_versions_rejected,
            /// Local versions that were dropped because they had been superseded on another owner.
            superseded_versions_dropped,
            /// Expired values that were purged.
            values_expired,
            /// Read repairs that this node sent to other replicas or applied locally.
            read_repairs,
            /// Read repairs and replica merges that were abandoned because the object would exceed the size limit.
            repairs_too_large,
            /// Signed log positions returned by peers that were rejected because their MAC was invalid.
            peer_positions_rejected,
            /// Hints that this node stored for other nodes.
            hints_stored,
            /// Hints that were rejected because the target's backlog was at its limit or this node was leaving the cluster.
            hints_over_limit,
            /// Hints that were found to be corrupt or missing at startup.
            hints_lost,
            /// Hints that this node delivered and that the recipients stored durably.
            hints_delivered,
            /// Hint deliveries that the recipient rejected.
            hints_rejected_by_owner,
            /// Hint deliveries that failed and will be retried.
            hint_delivery_failures,
            /// Hints that other nodes delivered to this node.
            hints_received,
            /// Keys that this node sent to an owner that had missed their writes, and that the owner stored.
            catch_up_keys_delivered,
            /// Size of the rows that this node sent to owners that had missed their writes.
            catch_up_sent_bytes,
            /// Missed writes whose keys were not recorded because of the memory limit, and are left to anti-entropy.
            catch_up_writes_over_limit,
            /// Anti-entropy exchanges that this node started and completed.
            anti_entropy_exchanges,
            /// Anti-entropy exchanges that this node started and aborted.
            anti_entropy_exchange_failures,
            /// Bytes sent and received to reconcile differing Merkle leaves in exchanges that this node started.
            anti_entropy_transferred_bytes,
            /// Bytes of Merkle digests received and of local rows read by anti-entropy to find differences.
            anti_entropy_compared_bytes,
            /// Merkle leaves whose keys anti-entropy compared.
            anti_entropy_leaves_compared,
            /// Keys that anti-entropy repaired on this node or on the peer.
            anti_entropy_keys_repaired,
            /// Full syncs of a partition from another replica that completed.
            anti_entropy_full_syncs,
            /// Full syncs whose result was postponed because a write that the peer had not seen arrived during the sync.
            anti_entropy_full_syncs_raced,
            /// Layout changes that took effect on this node.
            layout_changes,
            /// Partitions that this node deleted after transferring them to their new owners.
            partitions_dropped,
            /// Keys whose tombstone or obsolete context was garbage-collected.
            gc_keys_collected,
            /// Actor epochs that this node retired.
            actors_retired,
            /// Full scrubs that completed on all shards.
            scrubs,
            /// Rows that scrubs and garbage collection read.
            scrub_rows,
            /// Builds of secondary indexes that this node started, including those that replace a damaged index.
            index_builds,
            /// Index rows that this node stored or deleted.
            index_rows_written,
            /// Requests for index rows that this node served.
            index_scans,
            /// Index rows that this node read for queries.
            index_rows_read,
            /// Keys that index queries coordinated by this node read to confirm their terms.
            index_candidates,
            /// Keys that index queries read but did not return, because they no longer had the term.
            index_candidates_rejected,
            /// Partitions that were found to be corrupt at startup and had to be restored from other replicas.
            partitions_corrupt,
            /// Object reads that failed because the row could not be read or decoded.
            storage_read_errors,
            /// Reads and writes for clients that found their key in the object cache.
            object_cache_hits,
            /// Reads and writes for clients that did not find their key in the object cache.
            object_cache_misses,
            /// Times that this node detected that it had lost data, for example after a disk replacement or a rollback.
            data_loss_events,
            /// Background requests that had left the link and got no reply, although the peer answered later ones.
            background_requests_lost,
            /// Time during which the rate limit for background work was below half of its maximum.
            background_throttled_seconds,
            /// Cost of the background work that has counted toward the rate limit, by job.
            background_bytes { background_job: ["handoff", "anti-entropy", "scrub", "indexes", "export", "disk-check", "serving"] },
            /// Gossip messages that this node sent.
            gossip_sent_messages,
            /// Bytes of gossip messages that this node sent.
            gossip_sent_bytes,
            /// Successful quorum reads of a single key, by the number of siblings found.
            gets_by_siblings { siblings: ["0", "1", "2", "3", "4+"] },
        }
        gauges {
            /// Reads that are waiting on this node for a key or a page to change.
            watches,
            /// Keys stored on this node, including tombstones and excluding hints.
            keys,
            /// Size of the objects stored on this node, excluding hints.
            object_bytes,
            /// Size of the records of which writes this node has seen. It grows slightly with each restart of a node.
            seen_set_bytes,
            /// Secondary indexes that this node is building, and for which it does not count toward quorums.
            indexes_building,
            /// Estimated number of rows in the secondary indexes on this node.
            index_rows,
            /// Estimated size of the rows in the secondary indexes on this node.
            index_bytes,
            /// Estimated number of values on this node that are not indexed completely, counted once for each index.
            index_skipped_values,
            /// Estimated memory of the object cache.
            object_cache_bytes,
            /// Partitions that may lack acknowledged writes and do not count toward quorums until they have recovered.
            partitions_recovering,
            /// Partitions for which the rollback check after a restart has not finished.
            partitions_unverified,
            /// Hints stored on this node that are waiting for delivery.
            hints_pending,
            /// Size of the hints stored on this node that are waiting for delivery.
            hints_pending_bytes,
            /// Memory used to record the keys whose writes other owners have missed.
            catch_up_memory_bytes,
            /// Tombstones and obsolete contexts that wait for garbage collection, plus other dead keys once scanned.
            gc_keys_pending,
            /// Longest time that a due scan for garbage has been queued, or a scanned key has waited for members or a rewrite.
            gc_lag_us,
            /// Partitions in which actor epochs are being retired.
            partitions_retiring_actors,
            /// Other members that this node suspects to be down.
            members_suspect,
            /// Other members that this node considers down.
            members_down,
            /// 1 if this node is degraded, which means much slower than its peers, and otherwise 0.
            degraded,
            /// Cluster version of this node's layout, which selects the formats that nodes send and store.
            cluster_version,
            /// Highest cluster version that this node supports.
            supported_cluster_version,
            /// 90th percentile of the time that events waited for a worker in the last second, or 0 without clients or background work.
            worker_wait_p90_us,
            /// Current rate limit for all background work.
            background_rate_limit_bytes_per_second,
            /// Share of that limit that each job has, or 0 if the job is idle.
            background_share_bytes_per_second { background_job: ["handoff", "anti-entropy", "scrub", "indexes", "export", "disk-check", "serving"] },
            /// 99th percentile of foreground disk latency in the last second, or 0 if there was no I/O.
            disk_latency_p99_us,
            /// Size of the write batches that are waiting for the commit log.
            commitlog_pending_bytes,
            /// Write batches that are waiting for the commit log.
            commitlog_pending_batches,
            /// Absolute offset of this node's clock from the median of its peers' clocks, excluding any part that network delay could explain.
            clock_skew_us,
        }
    }
}

impl Stats {
    /// Records a quorum read that found `siblings` siblings, as measured in section 6.3 of the Dynamo paper.
    pub fn record_siblings(&mut self, siblings: usize) {
        let last = self.gets_by_siblings.len() - 1;
        self.gets_by_siblings[siblings.min(last)] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_siblings_groups_counts_above_three() {
        let mut stats = Stats::default();
        for siblings in [0, 1, 1, 3, 4, 100] {
            stats.record_siblings(siblings);
        }
        assert_eq!(stats.gets_by_siblings, [1, 2, 0, 1, 2]);
    }
}
