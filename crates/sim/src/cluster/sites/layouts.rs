//! The layout changes of the sites phase: the conversion of a zone layout, and the addition and removal of a site.

use gramme_api::{ClientRequest, PlanChange, PlanCommand, Response};
use gramme_ring::change::Assignment;
use gramme_ring::{Layout, Member, PlanRequest, Site, plan};
use rand::RngExt;

use super::{Check, Disturbance, SECOND_US, SETTLE_US, SiteNodes, SitesCheck, TRANSITION_US};
use crate::cluster::{id_of, versions};
use crate::history::RuntimeViolation;

/// The time within which all transfers must end.
const TRANSFER_TIMEOUT_US: u64 = 180 * SECOND_US;

impl SiteNodes {
    fn members(&self) -> impl Iterator<Item = Member> {
        let weight = if self.site.replicas > 0 { Member::DEFAULT_WEIGHT } else { 0 };
        self.nodes
            .iter()
            .map(move |node| Member::new(id_of(*node)).with_site(&*self.site.name).with_weight(weight))
    }
}

impl SitesCheck {
    fn stated_sites(&self) -> Vec<Site> {
        self.sites.iter().map(|site| site.site.clone()).collect()
    }

    /// Starts the cluster with its sites, or with zones of the same names, which it then converts.
    pub(super) fn bootstrap(&mut self) -> Check {
        let sites = self.stated_sites();
        let members: Vec<Member> = self.sites.iter().flat_map(SiteNodes::members).collect();
        let zoned = |member: &Member| member.clone().with_zone(&*member.site).with_site("");
        let in_zones: Vec<Member> = members.iter().map(zoned).collect();
        let is_converted = self.rng.random_range(0..4) == 0;
        let (replicas, depth) = (self.cluster.settings.replicas, self.cluster.settings.depth);
        let request = match is_converted {
            true => PlanRequest::new(&in_zones, replicas, depth),
            false => PlanRequest::new(&members, replicas, depth).with_sites(&sites),
        };
        self.cluster.layout = match plan(&request) {
            Ok(planned) => planned.layout.with_cluster_version(versions::OLD),
            Err(error) => unreachable!("each site has enough nodes: {error}"),
        };
        self.cluster.initial_layout = self.cluster.layout.clone();
        self.cluster.bootstrap();
        self.cluster.run_until(self.cluster.now + 2 * TRANSITION_US);
        if is_converted {
            self.run_clients(2 * SECOND_US)?;
            let changes = members.into_iter().map(|member| PlanChange::Site(member.id, member.site));
            // A write that has needed no owner at its own site may still be on its way there.
            self.workload.allow_stale_reads_until(self.cluster.now + TRANSITION_US);
            self.apply(changes.chain([PlanChange::Sites(sites)]).collect())?;
            self.await_transfers()?;
        }
        self.run_clients(TRANSITION_US)
    }

    pub(super) fn add_and_remove_site(&mut self) -> Check {
        let Some(extra) = self.extra_site.clone() else { return Ok(()) };
        let mut sites = self.stated_sites();
        sites.push(extra.site.clone());
        self.store_large_values()?;
        self.apply(extra.members().map(PlanChange::Add).chain([PlanChange::Sites(sites)]).collect())?;
        self.await_transfers()?;
        self.check_copies_sent_to(&extra, 1)?;

        let removals = extra.nodes.iter().map(|node| PlanChange::Remove(id_of(*node)));
        let changes = removals.chain([PlanChange::Sites(self.stated_sites())]).collect();
        let isolated = self.sites.len() - 1;
        let has_majority = 2 * self.sites[isolated].nodes.len() < self.cluster.members();
        if has_majority && self.rng.random() {
            // The site misses the plan, and keeps serving with its old layout.
            self.begin(Disturbance::Isolation(isolated));
            self.apply(changes)?;
            self.run_clients(SETTLE_US)?;
            self.check_reads_have_not_switched()?;
            self.end(Disturbance::Isolation(isolated));
        } else {
            self.apply(changes)?;
        }
        self.await_transfers()
    }

    fn layout_at(&self, node: usize) -> Option<std::sync::Arc<Layout>> {
        self.cluster.nodes[node].replica.as_ref().map(gramme_replica::Replica::layout)
    }

    /// Commits `changes` at the first node, while the clients continue.
    fn apply(&mut self, changes: Vec<PlanChange>) -> Check {
        self.note(format!("apply {} changes", changes.len()));
        let layout = self.layout_at(0).map(|layout| layout.id()).unwrap_or_default();
        let request_id =
            self.cluster.send_request(0, ClientRequest::Plan(PlanCommand::Apply { layout, changes }));
        while !self.cluster.has_response(request_id) {
            self.run_clients(SECOND_US / 10)?;
        }
        match self.cluster.take_response(request_id) {
            Some(Response::Plan(Ok(_))) => Ok(()),
            other => {
                Err(RuntimeViolation::NoProgress(self.describe(&format!("the plan ended with {other:?}"))))
            }
        }
    }

    fn await_transfers(&mut self) -> Check {
        let deadline = self.cluster.now + TRANSFER_TIMEOUT_US;
        let is_done =
            |layout: &Layout| layout.transferring().next().is_none() && layout.roster().leaving.is_empty();
        while !self.layout_at(0).is_some_and(|layout| is_done(&layout)) {
            if self.cluster.now > deadline {
                return Err(RuntimeViolation::NoProgress(self.describe("the transfers have not ended")));
            }
            self.run_clients(SECOND_US)?;
        }
        self.run_clients(2 * TRANSITION_US)
    }

    /// Checks that no transfer has left the owners of an isolated site behind, which still acknowledge writes.
    fn check_reads_have_not_switched(&self) -> Check {
        let is_copying = |layout: &Layout| {
            layout
                .partitions()
                .all(|id| matches!(layout.assignment(id), Some(Assignment::WriteBothReadOld { .. })))
        };
        match self.layout_at(0).is_some_and(|layout| is_copying(&layout)) {
            true => Ok(()),
            false => Err(RuntimeViolation::Protocol(
                self.describe("reads have switched, although a whole site is not fenced"),
            )),
        }
    }
}
