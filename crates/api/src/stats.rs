//! What a replica counts. A field's name is its metric's name, and its documentation the metric's help text.

gramme_base::stats! {
    /// Counters since the start, and gauges.
    pub struct Stats {
        counters {
            /// Gets that this node coordinated.
            gets_coordinated,
            /// Pages of groups that this node coordinated.
            pages_coordinated,
            /// Gets that too few replicas answered.
            gets_failed,
            /// Gets in which the owners' answers differed, and a second question was needed.
            gets_asked_again,
            /// Gets that started again because the partition's owners changed.
            gets_restarted,
            /// Large values left out of answers to coordinators.
            values_withheld,
            /// Requests to owners for a missing value, or for what became of a version.
            versions_asked,
            /// Puts and deletes that this node coordinated.
            puts_coordinated,
            /// Puts that too few replicas acknowledged.
            puts_failed,
            /// Puts forwarded to an owner.
            puts_forwarded,
            /// Forwarded puts whose outcome is unknown.
            puts_forwarded_unknown,
            /// Puts refused because the key has too many siblings.
            puts_too_many_siblings,
            /// Puts that continued with new owners, because the partition's owners changed.
            puts_restarted,
            /// Repeated puts, answered like the first.
            put_duplicates,
            /// Client requests refused because too many were under way.
            requests_busy,
            /// Requests that waited for this node to learn the layout of their sender.
            requests_early,
            /// Reads answered for other coordinators.
            replica_reads,
            /// Writes taken from other coordinators.
            replica_writes,
            /// Requests of other nodes refused because too much was waiting for the disk.
            replica_busy,
            /// Versions refused because they had been seen here and replaced.
            versions_refused,
            /// Versions dropped here because another owner had seen them replaced.
            versions_buried,
            /// Expired values dropped.
            values_purged,
            /// Read repairs sent, or made here.
            read_repairs,
            /// Repairs given up because the versions of the key are too large together.
            too_large,
            /// Records about this node, kept by others, that were damaged or forged.
            standings_refused,
            /// Hints stored.
            hints_stored,
            /// Hints refused because the limit was reached.
            hints_refused,
            /// Hints that were damaged or gone.
            hints_lost,
            /// Hints delivered, and durable on the node they were for.
            hints_handed_on,
            /// Hints that the node they were for refused.
            hints_unwanted,
            /// Deliveries of hints that failed and will be retried.
            hints_failed,
            /// Hints delivered to this node.
            hints_received,
            /// Anti-entropy exchanges completed.
            exchanges,
            /// Anti-entropy exchanges that failed.
            exchanges_failed,
            /// Bytes that anti-entropy exchanges sent and received as objects.
            exchange_bytes,
            /// Bytes of the sums that anti-entropy exchanges received, and of the rows that they read, to find differences.
            exchange_compared_bytes,
            /// Merkle leaves whose keys were compared.
            leaves_compared,
            /// Keys that anti-entropy repaired, here or on another replica.
            keys_mended,
            /// Partitions copied in full from another replica.
            pulls,
            /// Partition copies during which a write arrived late by another way.
            pulls_late,
            /// Layouts that took effect on this node.
            layouts,
            /// Partitions handed over to new owners and dropped here.
            partitions_dropped,
            /// Keys whose tombstone or old context was dropped.
            reclaimed,
            /// Dead tenures that were closed.
            tenures_closed,
            /// Scrubs completed.
            scrubs,
            /// Rows that scrubs have read.
            rows_scrubbed,
            /// Partitions of which the last start found something missing, to be restored from other replicas.
            partitions_damaged,
            /// Rows that could not be read.
            load_failures,
            /// Times that this node found data of its own missing.
            losses,
            /// Seconds in which background work was slowed down.
            background_slowed,
            /// Gossip messages sent.
            gossip_messages,
            /// Bytes of gossip sent.
            gossip_bytes,
            /// Gets that found no version.
            reads_without_version,
            /// Gets that found one version.
            reads_one_version,
            /// Gets that found two versions.
            reads_two_versions,
            /// Gets that found three versions.
            reads_three_versions,
            /// Gets that found more than three versions.
            reads_more_versions,
        }
        gauges {
            /// Keys stored on this node.
            keys,
            /// Bytes of objects stored on this node.
            object_bytes,
            /// Partitions that may lack writes they acknowledged.
            amnesiac_partitions,
            /// Partitions not yet checked against what the other owners remember.
            unproven_partitions,
            /// Hints stored now.
            hints,
            /// Bytes of hints stored now.
            hint_bytes,
            /// Keys whose tombstone or old context can be dropped once every owner has seen it.
            reclaim_waiting,
            /// Partitions in which dead tenures are being closed.
            partitions_closing,
            /// Other members that are suspect.
            members_suspect,
            /// Other members that are down.
            members_down,
            /// Limit of background work now.
            background_bytes_per_second,
            /// 99th percentile of disk reads and writes in the last second; 0 if there were none.
            foreground_p99_microseconds,
            /// Bytes waiting for the disk.
            staged_bytes,
            /// Batches waiting for the disk.
            staged_batches,
            /// Difference between this clock and the median of the other nodes' clocks; 0 while it is small.
            clock_off_microseconds,
        }
    }
}

impl Stats {
    /// Counts a get by how many versions it found (the paper's section 6.3).
    pub const fn count_versions(&mut self, versions: usize) {
        let count = match versions {
            0 => &mut self.reads_without_version,
            1 => &mut self.reads_one_version,
            2 => &mut self.reads_two_versions,
            3 => &mut self.reads_three_versions,
            _ => &mut self.reads_more_versions,
        };
        *count += 1;
    }
}
