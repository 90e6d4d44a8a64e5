//! Tracks until when this node's site has the writes of each other site.
//!
//! Only a sender knows which writes it has not delivered, and that knowledge is lost with its site, which is when an operator needs
//! it. Each member therefore reports it with every heartbeat. The time of a site is the earliest of its members' times. It is
//! stored, and stays as it is while that site is silent.
//!
//! One failed member would stop the time for its whole site. It is left out once all others there have compared their data with
//! this site since the failure, because they have its acknowledged writes.

use std::collections::BTreeMap;

use gramme_base::{DecodeError, planted};
use gramme_ring::{Layout, NodeId};
use gramme_step::{BatchOp, Instant, MetaRecords, RecordKind};
use gramme_wire::peer::SiteReport;

/// The record with the name of each other site, and the Unix time in milliseconds until which this site has its writes.
const SITE_TIMES: RecordKind<Vec<(String, u64)>> = RecordKind::new("site-times");

/// The latest report of each member, including this node, and the times that follow from them.
#[derive(Debug, Default)]
pub struct SiteReports {
    reports: BTreeMap<NodeId, SiteReport>,
    passive_processes: BTreeMap<NodeId, Option<u64>>,
    received_until_ms: BTreeMap<String, u64>,
    /// The time at which this node noticed the failure of each dispensable member of its site.
    pub failures: BTreeMap<NodeId, Instant>,
    /// Whether the times have changed since they were last stored.
    is_dirty: bool,
}

impl SiteReports {
    /// Loads the stored times.
    pub fn load(meta: &MetaRecords) -> Result<Self, DecodeError> {
        let times = SITE_TIMES.find(meta)?.unwrap_or_default();
        Ok(Self { received_until_ms: times.into_iter().collect(), ..Self::default() })
    }

    /// Returns `true` if `node` last reported that the other members of its site have all writes that it has acknowledged.
    pub fn is_dispensable(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| report.is_dispensable)
    }

    /// Returns `true` if the given `process` of `node` has reported that it has no provisional replicas.
    pub fn is_passive(&self, node: NodeId, process: u64) -> bool {
        self.passive_processes.get(&node) == Some(&Some(process))
    }

    /// Records the part of a report that names its process, and is therefore valid before or after any heartbeat.
    pub fn record_passive(&mut self, layout: &Layout, from: NodeId, process: Option<u64>) {
        self.passive_processes.insert(from, process);
        self.passive_processes.retain(|node, _| layout.is_member(*node));
    }

    /// Returns the Unix time in milliseconds until which this node's site has the writes of `site`, if that is known.
    pub fn received_until_ms(&self, site: &str) -> Option<u64> {
        self.received_until_ms.get(site).copied()
    }

    /// Records the report of a member, and advances the time of its site.
    pub fn record(&mut self, layout: &Layout, from: NodeId, mut report: SiteReport) {
        let Some(site) = layout.site_of(from) else { return };
        if let Some(previous) = self.reports.get(&from) {
            report.delivered_until_ms = report.delivered_until_ms.max(previous.delivered_until_ms);
        }
        self.reports.insert(from, report);
        self.reports.retain(|node, _| layout.is_member(*node));
        let until_ms = self
            .time_of(layout, site)
            .filter(|_| layout.roster().replicas_at(site) > 0)
            .filter(|until_ms| Some(*until_ms) > self.received_until_ms(site));
        if let Some(until_ms) = until_ms {
            self.received_until_ms.retain(|name, _| layout.roster().replicas_at(name) > 0);
            self.received_until_ms.insert(site.to_owned(), until_ms);
            self.is_dirty = true;
        }
    }

    /// Returns the members at `site` that do not count toward its time, because the others have replaced their reports.
    pub fn left_out(&self, layout: &Layout, site: &str) -> Vec<NodeId> {
        let members = || layout.roster().members_at(site).map(|member| member.id);
        let covers = |node: NodeId, failed: NodeId| {
            self.reports.get(&node).is_some_and(|report| report.covered.contains(&failed))
        };
        let is_covered = |failed: &NodeId| {
            members().any(|node| covers(node, *failed))
                && members().all(|node| node == *failed || covers(node, *failed))
        };
        members().filter(is_covered).collect()
    }

    fn time_of(&self, layout: &Layout, site: &str) -> Option<u64> {
        let left_out = self.left_out(layout, site);
        let counted = layout.roster().members_at(site).filter(|member| !left_out.contains(&member.id));
        let times = counted.map(|member| self.reports.get(&member.id)?.delivered_until_ms);
        if planted!(LagIgnoresFailedMember) { times.max().flatten() } else { times.min().flatten() }
    }

    /// Makes all times unknown, because this node has lost data.
    pub fn on_data_loss(&mut self) {
        self.is_dirty |= !self.received_until_ms.is_empty();
        self.received_until_ms.clear();
        self.reports.clear();
    }

    /// Returns the row that stores the times, if they have changed since the last call.
    pub fn take_dirty_row(&mut self) -> Option<BatchOp> {
        std::mem::take(&mut self.is_dirty)
            .then(|| SITE_TIMES.row(&self.received_until_ms.clone().into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_matches_golden_file() {
        let times = vec![("north".to_owned(), 1_700_000_000_000)];
        let golden = include_str!("../tests/golden/site-times-1.txt");
        gramme_step::check_golden(&SITE_TIMES, SITE_TIMES.row(&times), &times, golden);
    }
}
