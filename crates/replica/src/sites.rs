//! Reports which of this node's writes each site has, and describes the sites for the status.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{BucketProperties, SiteStatus, SiteSummary};
use gramme_cluster::{Outlook, Path, QuorumScope, QuorumSpec, SiteView};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::Instant;
use gramme_wire::PeerMessage;
use gramme_wire::peer::SiteReport;

use crate::global::GlobalStep;

impl GlobalStep<'_> {
    /// Sends each connected member the report for its site.
    pub(crate) fn broadcast_site_reports(&mut self) {
        let layout = self.cluster.map.shared_layout();
        let local_id = self.shard.cx.local_id();
        let Some(own_site) = layout.site_of(local_id).filter(|_| layout.has_sites()) else { return };
        self.track_failures(own_site);
        let is_dispensable = self.is_dispensable(own_site);
        let passive_process = (!self.has_provisional_replicas()).then_some(self.shard.cx.process);
        let for_own_site = SiteReport { is_dispensable, passive_process, ..SiteReport::default() };
        let mut reports = BTreeMap::from([(own_site, for_own_site.clone())]);
        self.cluster.site_reports.record(&layout, local_id, for_own_site);
        for node in self.cluster.peers.connected() {
            let Some(site) = layout.site_of(node) else { continue };
            let report = reports.entry(site).or_insert_with(|| SiteReport {
                is_dispensable,
                passive_process,
                ..self.report_for(site)
            });
            let cx = &mut self.shard.cx;
            let id = cx.next_request_id();
            cx.send(node, id, 0, PeerMessage::SiteReport(report.clone()));
        }
    }

    pub(crate) fn on_site_report(&mut self, from: NodeId, report: SiteReport) {
        let cluster = &mut *self.cluster;
        cluster.site_reports.record_passive(cluster.map.layout(), from, report.passive_process);
        // The sender may not know yet that this node has lost what it was sent.
        if cluster.peers.current_heartbeat(from, &self.shard.cx).is_some() {
            cluster.site_reports.record(cluster.map.layout(), from, report);
        }
    }

    /// Notices the members of this site that have failed. Other sites may lack their last writes, which only an exchange finds.
    fn track_failures(&mut self, own_site: &str) {
        let layout = self.cluster.map.shared_layout();
        let now = self.shard.cx.now.monotonic;
        let members = layout.roster().members_at(own_site).map(|member| member.id);
        let has_failed = |node: &NodeId| {
            *node != self.shard.cx.local_id()
                && self.cluster.coordination.route(*node).path == Path::None
                && self.cluster.site_reports.is_dispensable(*node)
        };
        let failed: BTreeSet<NodeId> = members.filter(has_failed).collect();
        let known = &mut self.cluster.site_reports.failures;
        let is_new = failed.iter().any(|node| !known.contains_key(node));
        *known = failed.into_iter().map(|node| (node, known.get(&node).copied().unwrap_or(now))).collect();
        if is_new {
            self.for_each_shard(|cluster, shard| {
                for member in layout.members().iter().filter(|member| member.site != own_site) {
                    shard.cx.mark_stale_since(member.id, now);
                }
                shard.run_until_idle(cluster);
            });
        }
    }

    /// Returns `true` if no other member of this site is known to have missed a write of this node.
    fn is_dispensable(&self, own_site: &str) -> bool {
        let roster = self.cluster.map.layout().roster();
        let now = self.shard.cx.now.monotonic;
        let has_all = |node: NodeId| {
            self.shards().all(|shard| {
                shard.anti_entropy.synced_until(node, now) == Some(now)
                    && !shard.store.hint_backlogs().contains_key(&node)
            })
        };
        let mut others = roster.members_at(own_site).filter(|member| member.id != self.shard.cx.local_id());
        roster.replicas_at(own_site) > 1 && others.all(|member| has_all(member.id))
    }

    /// Returns the report for the members of another site.
    fn report_for(&self, site: &str) -> SiteReport {
        let now = self.shard.cx.now;
        let Some(until) = self.delivered_until(site) else { return SiteReport::default() };
        let failures = self.cluster.site_reports.failures.iter();
        SiteReport {
            delivered_until_ms: self
                .cluster
                .clock
                .range(now)
                .0
                .checked_sub(now.monotonic.since(until).div_ceil(1_000)),
            covered: failures.filter(|(_, noticed_at)| until > **noticed_at).map(|(node, _)| *node).collect(),
            ..SiteReport::default()
        }
    }

    /// Returns the time before which `site` has every write that this node has coordinated or holds as a hint.
    ///
    /// Its unreachable members do not count while the others include an owner of every partition.
    fn delivered_until(&self, site: &str) -> Option<Instant> {
        let map = &self.cluster.map;
        let is_alive = |node: &NodeId| self.cluster.link(*node).is_alive();
        let members: Vec<NodeId> = map.layout().roster().members_at(site).map(|member| member.id).collect();
        let has_owner = |partition: &PartitionId| {
            map.read_owners(*partition).any(|owner| members.contains(&owner) && is_alive(&owner))
        };
        if !map.representative_partitions().iter().all(has_owner) {
            return None;
        }
        let lags = members.iter().copied().filter(is_alive).map(|member| self.replication_lag_us(member));
        let lag_us = lags.collect::<Option<Vec<_>>>()?.into_iter().max()?;
        Some(Instant(self.shard.cx.now.monotonic.0.saturating_sub(lag_us)))
    }

    /// Returns the number of partitions for which some site can form the quorums of a bucket, or `None` unless its requests
    /// stay within a site.
    pub(crate) fn partitions_served_by_site(&self, properties: &BucketProperties) -> Option<usize> {
        let cluster = &*self.cluster;
        let local_id = self.shard.cx.local_id();
        cluster.is_site_scoped(properties).then(|| {
            let is_provisional = cluster.is_one_replica_enough(properties);
            let is_served = |partition: PartitionId, quorum, primaries| {
                let store = &self.shard_of(partition).store;
                let is_eligible = store.check_eligible(partition).is_ok()
                    || is_provisional && store.is_provisional(cluster, local_id, partition);
                let spec = QuorumSpec::new(quorum, QuorumScope::Cluster).with_primaries(primaries);
                let now = self.shard.cx.now.monotonic;
                let view =
                    SiteView { cluster, local_id, now, spec, is_sloppy: properties.sloppy, failed: &[] };
                view.choose(local_id, partition, is_eligible, |_| ())
                    .is_some_and(|(outlook, _)| outlook != Outlook::Unavailable)
            };
            let BucketProperties { r, w, pr, pw, .. } = *properties;
            let has_quorums =
                |id: &PartitionId| is_served(*id, r, pr) && ((w, pw) == (r, pr) || is_served(*id, w, pw));
            cluster.map.layout().partitions().filter(has_quorums).count()
        })
    }

    /// Returns [`ClientRoutes::received_until_ms`](crate::ClientRoutes::received_until_ms).
    pub(crate) fn all_sites_received_until_ms(&self) -> u64 {
        let layout = self.cluster.map.layout();
        let own_site = layout.site_of(self.shard.cx.local_id());
        // A site without owners is lost or not in use yet, so waiting brings none of its writes.
        let map = &self.cluster.map;
        let has_owners = |site: &str| {
            let mut owners = map.representative_partitions().iter().flat_map(|id| map.read_owners(*id));
            owners.any(|owner| layout.site_of(owner) == Some(site))
        };
        let sources = layout
            .roster()
            .sites
            .iter()
            .filter(|site| site.replicas > 0 && own_site != Some(&site.name) && has_owners(&site.name));
        let times = sources.map(|site| self.cluster.site_reports.received_until_ms(&site.name).unwrap_or(0));
        times.min().unwrap_or(u64::MAX)
    }

    pub(crate) fn site_statuses(&self) -> Vec<SiteStatus> {
        let cluster = &*self.cluster;
        let layout = cluster.map.layout();
        let own_site = layout.site_of(self.shard.cx.local_id());
        let has_replicas = own_site.is_some_and(|site| layout.roster().replicas_at(site) > 0);
        let status = |summary: SiteSummary| {
            let is_local = own_site == Some(&summary.name);
            let received_until_ms = cluster.site_reports.received_until_ms(&summary.name);
            let had_replicas = received_until_ms.is_some() && layout.roster().replicas_at(&summary.name) > 0;
            SiteStatus {
                is_local,
                up: layout
                    .roster()
                    .members_at(&summary.name)
                    .filter(|member| cluster.link(member.id).is_alive())
                    .count(),
                is_source: has_replicas && !is_local && (summary.replicas > 0 || had_replicas),
                received_until_ms,
                lag_ms: received_until_ms
                    .map(|until_ms| cluster.clock.now_ms(self.shard.cx.now).saturating_sub(until_ms)),
                left_out: cluster.site_reports.left_out(layout, &summary.name),
                summary,
            }
        };
        SiteSummary::all(layout, layout.roster()).into_iter().map(status).collect()
    }
}
