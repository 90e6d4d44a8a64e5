//! The sites phase, which checks that each site serves alone, finds its own writes, and knows which others it has.
//!
//! A new cluster with two or three sites runs through *episodes*. In each, a site may be isolated, and every site may have one
//! fault of its own. The faults begin and end at different times, and last longer than every timeout. Some runs begin with a zone
//! layout and convert it, and some add a site and remove it again. In the last episode, a whole site restarts.
//! `workload.rs` sends the requests and checks their results, and `copies.rs` limits what filling a replica sends between sites.

mod copies;
mod layouts;
mod workload;

use gramme_ring::Site;
use gramme_step::Limits;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use self::workload::Workload;
use super::Cluster;
use super::nemesis::DETECTION_DELAY_US;
use super::slowdown::Slowdown;
use crate::event::Event;
use crate::fault::{Fault, FaultSet};
use crate::history::RuntimeViolation;
use crate::link::LinkConfig;
use crate::random::{Rng, fork, log_uniform};
use crate::settings::Settings;

const SECOND_US: u64 = 1_000_000;
/// The time after an episode within which all replicas catch up.
const SETTLE_US: u64 = 25 * SECOND_US;
/// The time after which the sites have noticed a change, and requests no longer wait for that.
const TRANSITION_US: u64 = 4 * SECOND_US;
/// The time after which a slow node counts as degraded.
const DEGRADATION_US: u64 = 10 * SECOND_US;
/// The latency between sites up to which requests can afford the eight round trips of a detour around a broken link.
const MAX_DETOUR_LATENCY_US: u64 = 100_000;
const SITE_NAMES: [&str; 4] = ["east", "north", "south", "west"];
/// The possible numbers of replicas and of nodes at one site.
const SHAPES: [(u8, usize); 6] = [(1, 1), (2, 2), (2, 2), (2, 2), (2, 3), (3, 3)];

type Check = Result<(), RuntimeViolation>;

/// A site and its nodes.
#[derive(Clone, Debug)]
struct SiteNodes {
    site: Site,
    nodes: Vec<usize>,
}

/// The one fault that a site may have during an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SiteFault {
    Crash(usize),
    LostDisk(usize),
    SlowDisk(usize),
    /// Two nodes of the site lose each other, but both reach other sites.
    BrokenLink(usize, usize),
    /// All nodes of the site restart at once, except for one that may stay down.
    Restart {
        site: usize,
        stays_down: Option<usize>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    /// The site with this index loses its links to all others.
    Isolation(usize),
    Fault(SiteFault),
}

struct SitesCheck {
    cluster: Cluster,
    rng: Rng,
    sites: Vec<SiteNodes>,
    /// The site that the run adds and removes again.
    extra_site: Option<SiteNodes>,
    /// The one-way latency between sites, in microseconds.
    latency_us: u64,
    workload: Workload,
    /// The disturbances that are in effect.
    active: Vec<Disturbance>,
    /// The steps so far, for the description of a violation.
    log: Vec<String>,
}

impl Cluster {
    /// Runs the sites phase for a quarter of all seeds, and adds its violations to this run.
    pub(super) fn assert_sites_serve_alone(&mut self) {
        let mut rng = fork(self.settings.seed, "sites");
        if rng.random_range(0..4) > 0 && self.settings.only_phase.is_none() {
            return;
        }
        let mut shapes = [(); 2].map(|()| SHAPES[rng.random_range(0..SHAPES.len())]).to_vec();
        let third = [None, None, Some((0, 1)), Some((1, 1)), Some((2, 2))][rng.random_range(0..5)];
        shapes.extend(third);
        if shapes[0] == (1, 1) && fork(self.settings.seed, "spread site").random() {
            shapes[0] = (1, 2);
        }
        let has_extra_site = third.is_none() && rng.random();
        shapes.extend(has_extra_site.then(|| SHAPES[rng.random_range(0..2)]));
        let mut nodes = 0;
        let site = |((replicas, count), name): ((u8, usize), &str)| {
            nodes += count;
            SiteNodes { site: Site::new(name, replicas), nodes: (nodes - count..nodes).collect() }
        };
        let mut sites: Vec<_> = shapes.into_iter().zip(SITE_NAMES).map(site).collect();
        let extra_site = sites.pop_if(|_| has_extra_site);
        let settings = Settings {
            nodes,
            replicas: sites.iter().map(|site| site.site.replicas).sum(),
            depth: 2,
            clients: 0,
            keys: 1,
            staged: Limits::DEFAULT.staged_batches,
            faults: FaultSet::default(),
            has_mixed_versions: false,
            ..self.settings
        };
        let mut check = SitesCheck {
            cluster: Self { limits: Limits::DEFAULT, ..Self::new(settings) },
            latency_us: log_uniform(&mut rng, 5_000..250_000),
            workload: Workload::new(nodes),
            rng,
            sites,
            extra_site,
            active: Vec::new(),
            log: Vec::new(),
        };
        if let Err(violation) = check.run() {
            check.cluster.record_violation(violation);
        }
        self.trace.update(check.cluster.trace.finalize().as_bytes());
        self.history.violations.append(&mut check.cluster.history.violations);
    }
}

impl SitesCheck {
    fn run(&mut self) -> Check {
        let link = LinkConfig { latency_us: self.latency_us, ..LinkConfig::default() };
        for site in self.sites.iter().chain(&self.extra_site) {
            for (near, remote) in self.links_from(site) {
                self.cluster.network.configure_links(near, remote, link);
            }
        }
        for site in self.sites.iter().filter(|site| site.nodes.len() == 1) {
            // No other member can confirm the data of such a node if it restarts while it is isolated.
            self.cluster.accept_rollback_risk(site.nodes[0]);
        }
        self.bootstrap()?;
        self.run_healthy(5 * SECOND_US)?;
        for _ in 0..2 {
            let disturbances = self.random_disturbances();
            self.run_episode(disturbances)?;
        }
        self.add_and_remove_site()?;
        let disturbances = self.random_restart();
        self.run_episode(disturbances)?;
        self.check_recovery_stays_at_site()?;
        self.check_totals()
    }

    /// Returns the pairs of a node at `site` and a node elsewhere.
    fn links_from(&self, site: &SiteNodes) -> Vec<(usize, usize)> {
        let others = (0..self.cluster.members()).filter(|node| !site.nodes.contains(node));
        others.flat_map(|remote| site.nodes.iter().map(move |near| (*near, remote))).collect()
    }

    fn random_disturbances(&mut self) -> Vec<Disturbance> {
        let isolated = self.rng.random_bool(0.6).then(|| self.rng.random_range(0..self.sites.len()));
        let mut disturbances = Vec::from_iter(isolated.map(Disturbance::Isolation));
        for site in 0..self.sites.len() {
            let fault = self.random_fault(site, isolated.is_none(), &disturbances);
            disturbances.extend(fault.map(Disturbance::Fault));
        }
        disturbances
    }

    /// Returns the restart of one of the first two sites, which is usually isolated.
    fn random_restart(&mut self) -> Vec<Disturbance> {
        let site = self.rng.random_range(0..2);
        let SiteNodes { site: Site { replicas, .. }, nodes } = &self.sites[site];
        let stays_down = nodes.choose(&mut self.rng).copied().filter(|_| *replicas > 1 && self.rng.random());
        let isolation = self.rng.random_bool(0.8).then_some(Disturbance::Isolation(site));
        isolation.into_iter().chain([Disturbance::Fault(SiteFault::Restart { site, stays_down })]).collect()
    }

    fn run_episode(&mut self, mut disturbances: Vec<Disturbance>) -> Check {
        disturbances.shuffle(&mut self.rng);
        for &disturbance in &disturbances {
            self.begin(disturbance);
            let pause_us = log_uniform(&mut self.rng, 10_000..8 * SECOND_US);
            self.run_clients(pause_us)?;
        }
        self.run_clients(DEGRADATION_US + 2 * TRANSITION_US)?;
        self.check_lag_passes_crashes()?;
        disturbances.shuffle(&mut self.rng);
        for disturbance in disturbances {
            self.end(disturbance);
            let pause_us = log_uniform(&mut self.rng, 10_000..8 * SECOND_US);
            self.run_clients(pause_us)?;
        }
        self.run_clients(SETTLE_US)?;
        self.run_healthy(3 * SECOND_US)
    }

    fn random_fault(&mut self, site: usize, is_connected: bool, others: &[Disturbance]) -> Option<SiteFault> {
        let SiteNodes { site, nodes } = &self.sites[site];
        let chosen: Vec<usize> = nodes.sample(&mut self.rng, 2).copied().collect();
        // A broken link needs a witness, and another site that can serve.
        let is_alone =
            others.iter().any(|other| matches!(other, Disturbance::Fault(SiteFault::BrokenLink(..))));
        let has_lost_disk =
            others.iter().any(|other| matches!(other, Disturbance::Fault(SiteFault::LostDisk(_))));
        // Such a site needs another one for the keys of a failed node.
        let needs_all_nodes = site.replicas == 1 && nodes.len() > 1;
        match self.rng.random_range(0..8) {
            _ if is_alone || needs_all_nodes => None,
            0..3 => Some(SiteFault::Crash(chosen[0])),
            3 if site.replicas > 1 && !has_lost_disk => Some(SiteFault::LostDisk(chosen[0])),
            4 if site.replicas > 1 => Some(SiteFault::SlowDisk(chosen[0])),
            5 | 6
                if chosen.len() == 2
                    && is_connected
                    && others.is_empty()
                    && self.latency_us < MAX_DETOUR_LATENCY_US =>
            {
                Some(SiteFault::BrokenLink(chosen[0], chosen[1]))
            }
            _ => None,
        }
    }

    fn begin(&mut self, disturbance: Disturbance) {
        self.note(format!("begin {disturbance:?}"));
        self.active.push(disturbance);
        match disturbance {
            Disturbance::Isolation(site) => {
                self.workload.isolated_at = self.cluster.now;
                for (near, remote) in self.links_from(&self.sites[site]) {
                    self.break_link(near, remote);
                }
            }
            Disturbance::Fault(SiteFault::BrokenLink(one, other)) => {
                self.break_link(one, other);
                self.exempt_nodes_beside(one, TRANSITION_US);
            }
            Disturbance::Fault(SiteFault::Crash(node)) => self.crash(node),
            Disturbance::Fault(SiteFault::LostDisk(node)) => {
                self.crash(node);
                self.cluster.nodes[node].disk.lose();
            }
            Disturbance::Fault(SiteFault::Restart { site, stays_down }) => {
                self.restart_site(site, stays_down);
            }
            Disturbance::Fault(SiteFault::SlowDisk(node)) => {
                let fault = [Fault::SlowSyncs, Fault::HungReads][self.rng.random_range(0..2)];
                let slowdown = Slowdown::random(fault, &mut self.rng);
                self.cluster.slow_down(node, slowdown);
                self.exempt_nodes_beside(node, DEGRADATION_US);
                self.workload.exempt(node, self.cluster.now, u64::MAX);
            }
        }
    }

    fn end(&mut self, disturbance: Disturbance) {
        self.note(format!("end {disturbance:?}"));
        self.active.retain(|other| *other != disturbance);
        match disturbance {
            Disturbance::Isolation(site) => {
                for (near, remote) in self.links_from(&self.sites[site]) {
                    self.restore_link(near, remote);
                }
            }
            Disturbance::Fault(SiteFault::BrokenLink(one, other)) => self.restore_link(one, other),
            Disturbance::Fault(SiteFault::Crash(node) | SiteFault::LostDisk(node)) => self.start(node),
            Disturbance::Fault(SiteFault::Restart { stays_down, .. }) => {
                if let Some(node) = stays_down {
                    self.start(node);
                }
            }
            Disturbance::Fault(SiteFault::SlowDisk(node)) => {
                self.cluster.restore_disk_speed(node);
                self.workload.end_exemption(node, self.cluster.now + DEGRADATION_US);
            }
        }
    }

    fn crash(&mut self, node: usize) {
        self.cluster.kill(node);
        for other in (0..self.cluster.members()).filter(|other| *other != node) {
            let after = self.rng.random_range(DETECTION_DELAY_US);
            self.cluster.schedule(after, Event::DetectDisconnect { between: (node, other) });
        }
        self.workload.exempt(node, self.cluster.now, u64::MAX);
        self.workload.record_crash(node, self.cluster.now);
    }

    fn start(&mut self, node: usize) {
        self.cluster.start(node);
        self.workload.end_exemption(node, self.cluster.now + 2 * TRANSITION_US);
    }

    fn restart_site(&mut self, site: usize, stays_down: Option<usize>) {
        let mut nodes = self.sites[site].nodes.clone();
        for &node in &nodes {
            self.crash(node);
        }
        nodes.retain(|node| Some(*node) != stays_down);
        if let [only] = nodes[..] {
            self.cluster.accept_rollback_risk(only);
        }
        for node in nodes {
            self.start(node);
        }
    }

    fn break_link(&mut self, one: usize, other: usize) {
        self.cluster.network.block(one, other);
        self.cluster.network.block(other, one);
        let after = self.rng.random_range(DETECTION_DELAY_US);
        self.cluster.schedule(after, Event::DetectDisconnect { between: (one, other) });
    }

    fn restore_link(&mut self, one: usize, other: usize) {
        self.cluster.network.unblock_all(one, other);
        let after = self.rng.random_range(1_000..500_000);
        self.cluster.schedule(after, Event::Connect { between: (one, other) });
    }

    /// Lets the requests at the site of `node` fail for some time.
    fn exempt_nodes_beside(&mut self, node: usize, duration_us: u64) {
        for &other in &self.sites[self.site_of(node)].nodes {
            self.workload.exempt(other, self.cluster.now, self.cluster.now + duration_us);
        }
    }

    /// Returns the index of the site of `node`, which must not be at the extra site.
    fn site_of(&self, node: usize) -> usize {
        self.sites.iter().take_while(|site| !site.nodes.contains(&node)).count()
    }

    fn note(&mut self, step: String) {
        self.log.push(format!("{} ms: {step}", self.cluster.now / 1_000));
    }

    /// Describes a violation, with the topology and the steps that have led to it.
    fn describe(&self, finding: &str) -> String {
        let sites: Vec<_> = self
            .sites
            .iter()
            .map(|SiteNodes { site, nodes }| format!("{} of {nodes:?}", site.replicas))
            .collect();
        format!(
            "sites ({}; {} ms apart): at {} ms, {finding}, after {:?}",
            sites.join(", "),
            self.latency_us / 1_000,
            self.cluster.now / 1_000,
            self.log
        )
    }
}
