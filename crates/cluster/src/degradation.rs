//! Finds the nodes that are much slower than their peers. Such a node is *degraded*, and is chosen last.
//!
//! # Problem
//!
//! A quorum hides a slow replica, but not a slow coordinator or the slow source of a transfer. The failure detector does
//! not help, because the node still responds. A fixed limit on latency does not help either: in an overload, every node
//! would exceed it, and the handovers would add to the load.
//!
//! # Design
//!
//! With each heartbeat, a node takes one *sample* of its disk writes, its disk reads and each of its links: the longest
//! delay since the previous heartbeat. One rule judges all of them. A resource is slow if most of its recent samples
//! exceed a floor, and are several times the worst recent sample of most resources of its kind. It stays marked for a
//! *quiet period*, which doubles with each relapse.
//!
//! A node judges its own disk against the samples in the other members' heartbeats. It cannot judge its own network,
//! because a lossy node would report that too late. Each node therefore reports its slow links, and a node is degraded if
//! most other members name it. Each node applies this rule itself, so they agree without that node's help.
//! The node may lack some of the reports, so it also accepts the verdict of any peer.

use std::collections::BTreeMap;

use gramme_ring::{Member, NodeId};
use gramme_step::{Instant, StepContext};
use gramme_wire::peer::{Degradation, LatencyReport, SlowLink};

use crate::{ClusterState, ProbeSamples};

/// The number of recent samples by which a resource is judged.
const WINDOW: usize = 5;
/// The factor by which a slow resource exceeds the others.
const SLOW_FACTOR: u64 = 4;
/// The latency below which a disk does not become slow, in microseconds.
const DISK_FLOOR_US: u64 = 100_000;
/// The write latency above which a disk is compared with the fastest other one, in microseconds. Its node then rejects puts.
const STALLED_DISK_US: u64 = 1_000_000;
/// The time for which a member's disk may seem fast because the member has only just returned, in microseconds.
const WARM_UP_US: u64 = 5_000_000;
/// The delay below which a link does not become slow, in microseconds. A routed put needs three round trips.
const LINK_FLOOR_US: u64 = 50_000;
/// The first quiet period, and the limit up to which it doubles, in microseconds.
const MIN_QUIET_US: u64 = 10_000_000;
const MAX_QUIET_US: u64 = 160_000_000;
/// The time after a quiet period during which slowness is a relapse, in microseconds.
const RELAPSE_US: u64 = 300_000_000;
/// How long the report of a silent member counts, in microseconds. A lossy node receives few reports.
const REPORT_TTL_US: u64 = 15_000_000;

/// A node's longest delays since its previous heartbeat, in microseconds. They include unfinished operations.
#[derive(Debug, Default)]
pub struct LatencySamples {
    pub write_us: u64,
    /// The age of the oldest unfinished write.
    pub pending_write_us: u64,
    pub read_us: u64,
    /// The round trips of each probed link.
    pub probes: BTreeMap<NodeId, ProbeSamples>,
    /// Whether the node has served a request.
    pub is_active: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Normal,
    /// The resource is slow, or its quiet period has not ended.
    Marked {
        last_slow_at: Instant,
        quiet_us: u64,
    },
    Recovered {
        at: Instant,
        quiet_us: u64,
    },
}

/// The recent samples of a disk or a link, and their verdict.
#[derive(Debug, Default)]
struct Resource {
    samples: [u64; WINDOW],
    stage: Stage,
}

impl Resource {
    fn record(&mut self, sample_us: u64) {
        self.samples.rotate_left(1);
        self.samples[WINDOW - 1] = sample_us;
    }

    fn worst_us(&self) -> u64 {
        self.samples.into_iter().fold(0, u64::max)
    }

    const fn is_marked(&self) -> bool {
        matches!(self.stage, Stage::Marked { .. })
    }

    /// Compares the samples with `limit_us`, which is `None` if there is no other resource of this kind.
    ///
    /// `is_needed` ends a quiet period early.
    fn judge(&mut self, now: Instant, limit_us: Option<u64>, is_needed: bool) {
        let count_above = |limit_us| self.samples.iter().filter(|sample| **sample > limit_us).count();
        // A degraded node has less work, so the same fault causes fewer and shorter delays.
        let is_slow = limit_us.is_some_and(|limit_us| match self.is_marked() {
            true => count_above(limit_us / 2) >= WINDOW / 2,
            false => count_above(limit_us) > WINDOW / 2,
        });
        let marked = |quiet_us| Stage::Marked { last_slow_at: now, quiet_us };
        self.stage = match self.stage {
            Stage::Marked { quiet_us, .. } if is_slow => marked(quiet_us),
            Stage::Marked { last_slow_at, quiet_us } if is_needed || now.since(last_slow_at) >= quiet_us => {
                Stage::Recovered { at: now, quiet_us }
            }
            Stage::Recovered { at, quiet_us } if is_slow && now.since(at) < RELAPSE_US => {
                marked(MAX_QUIET_US.min(2 * quiet_us))
            }
            Stage::Normal | Stage::Recovered { .. } if is_slow => marked(MIN_QUIET_US),
            unchanged => unchanged,
        };
    }
}

/// Returns the lowest of `values` that more than half of them do not exceed.
fn upper_median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<u64> = values.collect();
    let middle = values.len() / 2;
    (!values.is_empty()).then(|| *values.select_nth_unstable(middle).1)
}

/// Returns the latency above which a resource is much slower than one that takes `other_us`.
fn limit_us(floor_us: u64, other_us: u64) -> u64 {
    floor_us.max(other_us.saturating_mul(SLOW_FACTOR))
}

/// The link to one process of a member.
#[derive(Debug)]
struct LinkHistory {
    process: u64,
    resource: Resource,
}

/// The history of this node's disk and links.
#[derive(Debug, Default)]
pub(crate) struct LatencyMonitor {
    writes: Resource,
    /// The latest sample of a finished write. A slow disk must not seem fast while it is idle because puts fail, or when
    /// its next write has only just begun.
    last_write_us: u64,
    reads: Resource,
    links: BTreeMap<NodeId, LinkHistory>,
    report: Option<LatencyReport>,
}

impl ClusterState {
    /// Returns the report for this node's heartbeats, or `None` before the first samples.
    pub const fn latency_report(&self) -> Option<&LatencyReport> {
        self.latencies.report.as_ref()
    }

    /// Returns `true` if any member has recently served requests.
    pub fn is_active(&self, cx: &StepContext) -> bool {
        let others = self.map.others(cx.local_id()).filter_map(|node| self.recent_report(cx, node));
        others.chain(self.latency_report()).any(|report| report.is_active)
    }

    /// Returns `true` if `report`, which `from` has just sent, has a new write latency that is slow beside this node's.
    ///
    /// The caller must then measure the disk, which may seem fast only because it has been idle.
    pub fn reports_slower_write(&self, cx: &StepContext, from: NodeId, report: &LatencyReport) -> bool {
        let local_us = self.latency_report().map_or(0, |local| local.write_us);
        report.write_us > limit_us(DISK_FLOOR_US, local_us)
            && self.recent_report(cx, from).is_none_or(|previous| previous.write_us != report.write_us)
    }

    fn recent_report(&self, cx: &StepContext, node: NodeId) -> Option<&LatencyReport> {
        self.peers.recent_heartbeat(node, cx.now.monotonic)?.latencies.as_ref()
    }

    /// Judges this node's disk and links. The caller must send heartbeats at once, so that all nodes use the same reports.
    pub fn record_latencies(&mut self, cx: &mut StepContext, samples: &LatencySamples) {
        // If most nodes are degraded, those that have recovered must rank before those that are still slow.
        let is_needed = 2 * self.peers.degraded_count() > self.map.members().len();
        self.judge_disk(cx, samples, is_needed);
        self.judge_links(cx, samples, is_needed);
        let LatencyMonitor { writes, last_write_us, reads, links, report } = &mut self.latencies;
        if samples.write_us > samples.pending_write_us {
            *last_write_us = samples.write_us;
        }
        let slow_writes = writes.is_marked().then_some(Degradation::DiskWrites);
        let slow_reads = reads.is_marked().then_some(Degradation::DiskReads);
        let slow_links = links.iter().filter(|(_, link)| link.resource.is_marked());
        *report = Some(LatencyReport {
            write_us: writes.worst_us().max(*last_write_us),
            read_us: reads.worst_us(),
            disk: slow_writes.or(slow_reads),
            slow_links: slow_links.map(|(&node, link)| SlowLink { node, process: link.process }).collect(),
            is_active: samples.is_active,
        });
        self.update_degraded(cx);
    }

    fn judge_disk(&mut self, cx: &StepContext, samples: &LatencySamples, is_needed: bool) {
        // The disk of a member without weight is always idle.
        let owners = self.map.members().iter().filter(|member| member.weight > 0);
        let reports = owners.clone().filter_map(|member| self.recent_report(cx, member.id));
        let writes_us = reports.clone().map(|report| report.write_us);
        let against_most = upper_median(writes_us).map(|usual_us| limit_us(DISK_FLOOR_US, usual_us));
        // Stalled disks must not hide each other. This would not work for reads, because one node may have none.
        let warm =
            owners.filter(|member| cx.now.monotonic.since(self.peers.times(member.id).0) >= WARM_UP_US);
        let fastest_us = warm.filter_map(|member| Some(self.recent_report(cx, member.id)?.write_us)).min();
        let against_fastest = fastest_us.map(|fastest_us| limit_us(STALLED_DISK_US, fastest_us));
        let write_limit_us = against_most.into_iter().chain(against_fastest).min();
        let usual_read_us = upper_median(reports.map(|report| report.read_us));
        let read_limit_us = usual_read_us.map(|usual_us| limit_us(DISK_FLOOR_US, usual_us));
        let LatencyMonitor { writes, reads, .. } = &mut self.latencies;
        writes.record(samples.write_us);
        writes.judge(cx.now.monotonic, write_limit_us, is_needed);
        reads.record(samples.read_us);
        reads.judge(cx.now.monotonic, read_limit_us, is_needed);
    }

    fn judge_links(&mut self, cx: &StepContext, samples: &LatencySamples, is_needed: bool) {
        let delays_us = self.links.record_probes(&samples.probes);
        let mut previous = std::mem::take(&mut self.latencies.links);
        let mut worst_of_alive = Vec::new();
        for node in self.map.others(cx.local_id()) {
            let Some(process) = self.peers.heartbeat(node).map(|heartbeat| heartbeat.process) else {
                continue;
            };
            let known = previous.remove(&node).filter(|link| link.process == process);
            let mut resource = known.map(|link| link.resource).unwrap_or_default();
            if self.link(node).is_alive() {
                resource.record(delays_us.get(&node).copied().unwrap_or(0));
                worst_of_alive.push((node, resource.worst_us()));
            } else {
                // Under heavy packet loss, a peer alternates between silence and a few timely responses.
                resource.record(u64::MAX);
            }
            self.latencies.links.insert(node, LinkHistory { process, resource });
        }
        for (node, link) in &mut self.latencies.links {
            let others = worst_of_alive.iter().filter(|(other, _)| other != node);
            let usual_us = upper_median(others.map(|(_, worst_us)| *worst_us));
            link.resource.judge(
                cx.now.monotonic,
                usual_us.map(|usual_us| limit_us(LINK_FLOOR_US, usual_us)),
                is_needed,
            );
        }
    }

    /// Derives the degraded nodes from the latest report of each member. Takes O(S log S) time for S members.
    pub fn update_degraded(&mut self, cx: &mut StepContext) {
        let local_id = cx.local_id();
        let process_of = |node| match node == local_id {
            true => Some(cx.process),
            false => self.peers.heartbeat(node).map(|heartbeat| heartbeat.process),
        };
        let mut degraded = BTreeMap::new();
        let mut reporters: BTreeMap<NodeId, Vec<&Member>> = BTreeMap::new();
        for member in self.map.members() {
            let heartbeat = self.peers.heartbeat_within(member.id, cx.now.monotonic, REPORT_TTL_US);
            if heartbeat.is_some() && self.coordination.is_considered_lossy_by(cx, member.id) {
                degraded.insert(local_id, Degradation::Network);
            }
            let report = match member.id == local_id {
                true => self.latency_report(),
                false => heartbeat.and_then(|heartbeat| heartbeat.latencies.as_ref()),
            };
            let Some(report) = report else { continue };
            degraded.extend(report.disk.map(|cause| (member.id, cause)));
            for link in report.slow_links.iter().filter(|link| Some(link.process) == process_of(link.node)) {
                reporters.entry(link.node).or_default().push(member);
            }
        }
        for &node in reporters.keys() {
            if self.map.layout().member(node).is_some_and(|member| self.is_cause(member, &reporters)) {
                degraded.insert(node, Degradation::Network);
            }
        }
        let is_degraded = degraded.contains_key(&local_id);
        cx.stats.degradations += u64::from(is_degraded && !self.peers.is_degraded(local_id));
        cx.stats.degraded = is_degraded.into();
        self.peers.set_degraded(degraded);
    }

    /// Returns `true` if `member` itself, and not a link between sites, explains the slow links to it. `reporters_of` has the
    /// members that name each node.
    fn is_cause(&self, member: &Member, reporters_of: &BTreeMap<NodeId, Vec<&Member>>) -> bool {
        let members = self.map.members();
        let reporters = &reporters_of[&member.id];
        if 2 * reporters.len() < members.len() {
            return false;
        }
        let has_sites = self.map.layout().has_sites() || self.buckets.has_zone_coordinators();
        let is_neighbor =
            |other: &Member| other.id != member.id && other.site_or_zone() == member.site_or_zone();
        if !members.iter().any(is_neighbor) {
            // The only node of a zone cannot be told apart from the zone's uplink. A site must keep its own coordinator.
            return reporters.windows(2).any(|pair| pair[0].site_or_zone() != pair[1].site_or_zone())
                && !has_sites;
        }
        // A busy machine can delay probes within a site while the link to another site is bad. That link explains the reports
        // from other zones if they also name a neighbor, unless that neighbor is slow or down for its own zone too.
        let is_named_only_by_other_zones = |neighbor: &Member| {
            reporters_of.get(&neighbor.id).is_some_and(|others| {
                others.iter().any(|other| other.site_or_zone() != member.site_or_zone())
                    && !others.iter().any(|other| is_neighbor(other))
            })
        };
        let has_bad_uplink =
            members.iter().any(|other| is_neighbor(other) && is_named_only_by_other_zones(other))
                && has_sites;
        let neighbors = reporters.iter().filter(|reporter| is_neighbor(reporter)).count();
        if has_bad_uplink { 2 * neighbors >= members.len() } else { neighbors > 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Takes one sample per second, and returns the verdict after each.
    fn verdicts(samples_ms: impl IntoIterator<Item = u64>, usual_ms: Option<u64>) -> Vec<bool> {
        let mut resource = Resource::default();
        let verdict = |(second, sample_ms): (u64, u64)| {
            resource.record(sample_ms * 1_000);
            resource.judge(
                Instant(second * SECOND),
                usual_ms.map(|ms| limit_us(DISK_FLOOR_US, ms * 1_000)),
                false,
            );
            resource.is_marked()
        };
        (0..).zip(samples_ms).map(verdict).collect()
    }

    #[test]
    fn resource_is_slow_only_above_floor_and_far_above_others() {
        for (own_ms, usual_ms, is_slow) in [
            (90, Some(1), false),
            (110, Some(1), true),
            (2_000, Some(600), false),
            (2_000, Some(400), true),
            (60_000, None, false),
        ] {
            assert_eq!(
                verdicts([own_ms; 3], usual_ms),
                [false, false, is_slow],
                "{own_ms} against {usual_ms:?}"
            );
        }
    }

    #[test]
    fn occasional_stalls_are_ignored() {
        assert!(!verdicts([900, 1_900, 1, 1, 1].repeat(20), Some(1)).contains(&true));
    }

    #[test]
    fn latency_around_limit_does_not_flap() {
        let samples = [[110; 20], [60; 20]].concat().repeat(5);
        assert!(!verdicts(samples, Some(1))[2..].contains(&false));
    }

    #[test]
    fn quiet_period_doubles_with_relapses_and_is_reset() {
        let episode = |fast_seconds| [vec![500; 3], vec![1; fast_seconds]].concat();
        let verdicts = verdicts([200, 200, 200, 200, 200, 500, 200].into_iter().flat_map(episode), Some(1));
        let periods = verdicts.chunk_by(bool::eq).filter(|period| period[0]);
        // The slow samples stay in the window for another three seconds.
        let quiet_seconds: Vec<usize> = periods.map(|period| period.len() - 3).collect();
        assert_eq!(quiet_seconds, [10, 20, 40, 80, 160, 160, 10]);
    }
}
