//! `cargo xtask endurance --sites 2`: the deployment of `docs/multiple-data-centers.md`, and its failures.
//!
//! The cluster begins with an earlier release and its zone layout, and is upgraded and converted under load.
//!
//! The clients of a site check their replies against that site's writes, and none of their requests may fail or wait for the
//! other site. Locks need a majority, so separate clients use them. After each event, the test waits until the replication lag
//! shows that the sites have caught up. It then pauses the load, and checks each site against the writes of both.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::programs::text;
use gramme_testkit::proxy::{Link, LinkConditions};
use gramme_testkit::redis::{concurrently, receive};
use gramme_testkit::{Builder, TestCluster, wait_up_to};
use parking_lot::Mutex;
use xtask::run::root;

use super::application::{Client, JOURNAL_TIME};
use super::connections::Connections;
use super::events::{Operator, STEP_TIMEOUT};
use super::record::{Replication, SAMPLE_INTERVAL, Sample, Tolerance};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The indexes of each site's nodes.
const NODES: [Range<usize>; 2] = [0..2, 2..4];
const NORTH: usize = 0;
const SOUTH: usize = 1;
/// The index of the node that is a third site for a while.
const THIRD_SITE_NODE: usize = 4;
/// The layout with which earlier releases have imitated two sites.
const ZONE_LAYOUT: &str = r#"
    replicas = 4
    defaults = { r = 2, w = 2, coordinator = "zone" }
    members = { n1 = { zone = "north" }, n2 = { zone = "north" }, n3 = { zone = "south" }, n4 = { zone = "south" } }
"#;
const HEALTHY: LinkConditions =
    LinkConditions { latency: ROUND_TRIP.checked_div(2).unwrap(), loss: 0, bytes_per_second: None };
const LOSSY: LinkConditions = LinkConditions { loss: 5, ..HEALTHY };
const BROKEN: LinkConditions = LinkConditions { loss: 100, ..HEALTHY };
/// The number of sessions that both sites have before an event, and that one of them deletes during it.
const SHARED_SESSIONS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(super) enum SiteEvent {
    Upgrade,
    Healthy,
    Lossy,
    Slow,
    OneWay,
    Broken,
    LoseNode,
    Restart,
    ThirdSite,
    Destroy,
}

/// The events, their names, and their minutes in a run of 45 minutes.
const EVENTS: [(SiteEvent, &str, u32); 10] = [
    (SiteEvent::Upgrade, "Upgrade and conversion to sites", 1),
    (SiteEvent::Healthy, "Healthy link", 6),
    (SiteEvent::Lossy, "5 % packet loss", 5),
    (SiteEvent::Slow, "Half of the needed bandwidth", 5),
    (SiteEvent::OneWay, "One-way link", 4),
    (SiteEvent::Broken, "Broken link", 10),
    (SiteEvent::LoseNode, "Node lost behind a broken link", 4),
    (SiteEvent::Restart, "Site restarted behind a broken link", 5),
    (SiteEvent::ThirdSite, "Third site added and removed", 1),
    (SiteEvent::Destroy, "Site destroyed and rebuilt", 4),
];

/// Returns the options of the cluster.
///
/// Real sites share no machine, so each gets half of the cores. Otherwise, a site that is being rebuilt, and has no clients to
/// protect, would take the CPU time that the other site's clients need. The third site has no clients either, and gets what is left.
pub(super) fn builder() -> anyhow::Result<Builder> {
    let cores = allowed_cores().context("cannot determine the cores that this process may use")?;
    ensure!(cores.len() >= 2, "two sites need at least two cores");
    let (north, south) = cores.split_at(cores.len() / 2);
    Ok(TestCluster::builder(NODES[SOUTH].end)
        .cores(NODES[NORTH].clone(), north)
        .cores(NODES[SOUTH].clone(), south)
        .lowest_priority(THIRD_SITE_NODE)
        .spare_nodes(1)
        .proxy()
        .layout(ZONE_LAYOUT.to_owned()))
}

fn allowed_cores() -> anyhow::Result<Vec<usize>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let mut cores = Vec::new();
    for range in list.context("/proc/self/status has no Cpus_allowed_list")?.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cores.extend(first.parse::<usize>()?..=last.parse()?);
    }
    Ok(cores)
}

/// Returns the layout file in the guide.
fn layout() -> anyhow::Result<String> {
    let guide = std::fs::read_to_string(root().join("docs/multiple-data-centers.md"))?;
    let mut files = guide.split("```").filter_map(|block| block.strip_prefix("toml\n"));
    Ok(files.find(|file| file.contains("[members]")).context("the guide has no layout file")?.to_owned())
}

/// Puts a healthy link between the sites. Returns the direction in which each site sends.
pub(super) fn connect(cluster: &TestCluster) -> [Link; 2] {
    let (third, others) = (THIRD_SITE_NODE..THIRD_SITE_NODE + 1, 0..THIRD_SITE_NODE);
    cluster.proxy().add_link(third.clone(), others.clone(), HEALTHY);
    cluster.proxy().add_link(others, third, HEALTHY);
    [NORTH, SOUTH].map(|site| cluster.proxy().add_link(NODES[site].clone(), NODES[1 - site].clone(), HEALTHY))
}

/// Waits until the nodes report that all members have the writes so far.
pub(super) fn catch_up(cluster: &TestCluster) -> anyhow::Result<()> {
    ensure!((0..cluster.nodes()).all(|at| !cluster.has_exited(at)), "a node has exited");
    let started_at = Instant::now();
    for at in 0..cluster.nodes() {
        wait_up_to(STEP_TIMEOUT, "the sites catch up", || {
            delivered_until(cluster, at).is_ok_and(|until| until >= started_at)
        })?;
    }
    Ok(())
}

/// Returns the time before which all writes of a node have reached all members, according to its replication lag.
fn delivered_until(cluster: &TestCluster, at: usize) -> anyhow::Result<Instant> {
    let requested_at = Instant::now();
    let mut lag_ms = 0;
    for node in cluster.http(at).status()?.nodes.iter().filter(|node| !node.is_self) {
        lag_ms = lag_ms.max(node.replication_lag_ms.context("the lag is unknown")?);
    }
    requested_at.checked_sub(Duration::from_millis(lag_ms + 1)).context("the lag is too large")
}

pub(super) struct Sites<'a, 'b> {
    pub(super) operator: &'b mut Operator<'a>,
    pub(super) clients: &'b [Mutex<Client<'a>>],
    pub(super) links: [Link; 2],
    /// The binary under test.
    pub(super) binary: &'b Path,
    /// The periods of the record in which requests wait for a node that is stopping or has just failed.
    pub(super) expected_waits: Vec<Range<Duration>>,
}

impl Sites<'_, '_> {
    /// Runs all events, or only the `selected` ones and those that they need. Their faults last for `duration` in total.
    pub(super) fn run(&mut self, selected: &[SiteEvent], duration: Duration) -> anyhow::Result<()> {
        let Operator { application, recorder, .. } = *self.operator;
        let is_needed = |event: SiteEvent| {
            event == SiteEvent::Upgrade || event == SiteEvent::Healthy && selected.contains(&SiteEvent::Slow)
        };
        let mut events = EVENTS.to_vec();
        events.retain(|(event, ..)| selected.is_empty() || selected.contains(event) || is_needed(*event));
        let total_minutes: u32 = events.iter().map(|(.., minutes)| minutes).sum();
        let mut healthy_rate = 0;
        let mut past = Vec::new();
        for (event, name, minutes) in events {
            past.push(event);
            let tolerance = match event {
                SiteEvent::Upgrade => Tolerance::Reconnections,
                SiteEvent::Healthy => Tolerance::Nothing,
                SiteEvent::ThirdSite => Tolerance::LostSubscriptions,
                _ => Tolerance::RemoteFailures,
            };
            recorder.begin(name, tolerance);
            let started_at = Instant::now();
            let link_bytes_before = self.link_bytes();
            let written_bytes_before = application.written_bytes();
            let catch_up = self.run_event(event, name, duration * minutes / total_minutes, healthy_rate);
            // The final read also needs the link after a failure.
            self.set_links(HEALTHY);
            let catch_up = catch_up.context(name)?;
            let link_bytes = self.link_bytes() - link_bytes_before;
            if event == SiteEvent::Healthy {
                healthy_rate = link_bytes / 2 / started_at.elapsed().as_secs().max(1);
            }
            let written_bytes = application.written_bytes() - written_bytes_before;
            recorder.record_replication(Replication { catch_up, link_bytes, written_bytes });
            for checked in
                [application.check_waits(), self.compare_sites(&past), self.check_remote_requests()]
            {
                if let Err(error) = checked {
                    recorder.fail(error.context(name));
                }
            }
        }
        self.check_stalls()
    }

    /// Checks each sample, because a brief stall of all requests, as when the link breaks, is too small a part of its event.
    fn check_stalls(&self) -> anyhow::Result<()> {
        let record = self.operator.recorder.lock();
        let mut stalls = Vec::new();
        for Sample { end, results, steal_percent, .. } in &record.samples {
            let is_expected =
                |period: &Range<Duration>| (period.start..period.end + SAMPLE_INTERVAL).contains(end);
            if results.quantile_ms(0.9) >= ROUND_TRIP.as_millis() as f64
                && !self.expected_waits.iter().any(is_expected)
            {
                stalls.push(format!("{} ({steal_percent:.0} % steal time)", end.as_secs()));
            }
        }
        ensure!(
            stalls.is_empty(),
            "a tenth of the operations took as long as a round trip before the seconds {}",
            stalls.join(", ")
        );
        Ok(())
    }

    fn link_bytes(&self) -> u64 {
        self.links.iter().map(Link::carried_bytes).sum()
    }

    fn set_links(&self, conditions: LinkConditions) {
        for link in &self.links {
            link.set(conditions);
        }
    }

    /// Runs one event until the cluster is healthy again. Returns the time from the end of the fault until it has caught up.
    fn run_event(
        &mut self,
        event: SiteEvent,
        name: &'static str,
        duration: Duration,
        healthy_rate: u64,
    ) -> anyhow::Result<Duration> {
        self.create_sessions(event)?;
        catch_up(&self.operator.cluster)?;
        match event {
            SiteEvent::Healthy | SiteEvent::Destroy => {}
            SiteEvent::Upgrade => self.upgrade()?,
            SiteEvent::ThirdSite => self.add_third_site()?,
            SiteEvent::Lossy => self.set_links(LOSSY),
            SiteEvent::Slow => {
                self.set_links(LinkConditions { bytes_per_second: Some(healthy_rate / 2), ..HEALTHY });
            }
            SiteEvent::OneWay => self.links[NORTH].set(BROKEN),
            SiteEvent::Broken | SiteEvent::LoseNode | SiteEvent::Restart => self.set_links(BROKEN),
        }
        self.delete_sessions(event)?;
        sleep(duration / 2);
        match event {
            SiteEvent::LoseNode => self.kill_node(name)?,
            SiteEvent::Restart => self.restart_south()?,
            SiteEvent::ThirdSite => self.remove_third_site()?,
            SiteEvent::Destroy => self.destroy_south()?,
            _ => {}
        }
        sleep(duration / 2);
        if event == SiteEvent::LoseNode {
            self.restart_node()?;
        }
        if matches!(event, SiteEvent::OneWay | SiteEvent::Broken | SiteEvent::LoseNode | SiteEvent::Restart) {
            // The load's subscribers cannot check this, because their failures are tolerated.
            for site in [NORTH, SOUTH] {
                if let Err(error) = self.check_message(site, site) {
                    self.operator.recorder.fail(error);
                }
            }
        }
        self.set_links(HEALTHY);
        let ended_at = Instant::now();
        println!("the link is healthy");
        if event == SiteEvent::Destroy {
            self.rebuild_south()?;
        }
        catch_up(&self.operator.cluster)?;
        let time_to_catch_up = ended_at.elapsed();
        self.operator.wait_until_healthy()?;
        if event == SiteEvent::Destroy {
            self.resume_south();
        }
        sleep(super::AFTERMATH);
        Ok(time_to_catch_up)
    }

    /// Runs `work`, during which requests may wait for a node. The waits that are not checked yet are ignored too.
    fn expect_waits(&mut self, work: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let Operator { application, recorder, .. } = *self.operator;
        let start = recorder.lock().elapsed();
        work(self)?;
        self.expected_waits.push(start..recorder.lock().elapsed());
        let _ = application.check_waits();
        Ok(())
    }

    fn set_has_all_nodes(&self, has_all_nodes: bool) {
        for site in &self.operator.application.sites {
            site.has_all_nodes.store(has_all_nodes, Ordering::SeqCst);
        }
    }

    /// Applies a layout file, and waits for its transfers.
    fn apply(&self, layout: &str, options: &str) -> anyhow::Result<()> {
        let file = self.operator.cluster.layout_file();
        std::fs::write(&file, layout)?;
        self.operator.wait_with(&format!("plan apply {}{options}", text(&file)))?;
        self.operator.wait_with("transfers --watch")
    }

    fn upgrade(&mut self) -> anyhow::Result<()> {
        self.set_has_all_nodes(false);
        self.operator.cluster.set_binary(self.binary);
        self.expect_waits(|sites| sites.operator.restart_all())?;
        self.operator.deploy();
        self.set_has_all_nodes(true);
        self.operator.commit("plan upgrade")?;
        self.apply(&layout()?, "")
    }

    fn add_third_site(&mut self) -> anyhow::Result<()> {
        self.operator.cluster.join_node()?;
        self.operator.recorder.observe(&self.operator.cluster);
        let with_site = layout()?.replace("[sites]\n", "[sites]\nwest = { replicas = 1 }\n");
        self.apply(&format!("{with_site}n5 = {{ site = \"west\" }}\n"), "")?;
        self.operator.wait_until_healthy()
    }

    fn remove_third_site(&mut self) -> anyhow::Result<()> {
        self.apply(&layout()?, " --remove n5 --lower-replicas 4")?;
        let cluster = &mut self.operator.cluster;
        ensure!(cluster.wait_for_exit(THIRD_SITE_NODE)? == Some(0), "the removed node has failed");
        cluster.forget_node(THIRD_SITE_NODE);
        self.operator.recorder.observe(cluster);
        Ok(())
    }

    /// Kills a node of the south. Requests may fail only until its clients have moved to the other one.
    fn kill_node(&mut self, event_name: &'static str) -> anyhow::Result<()> {
        let recorder = self.operator.recorder;
        if let Err(error) = self.operator.application.check_waits() {
            recorder.fail(error.context(event_name));
        }
        self.set_has_all_nodes(false);
        self.expect_waits(|sites| {
            recorder.begin("Failover to the site's other node", Tolerance::Failures);
            sites.operator.cluster.kill(NODES[SOUTH].start)?;
            recorder.observe(&sites.operator.cluster);
            sleep(super::AFTERMATH);
            recorder.begin(event_name, Tolerance::RemoteFailures);
            Ok(())
        })
    }

    fn restart_node(&mut self) -> anyhow::Result<()> {
        self.operator.start(NODES[SOUTH].start, &[])?;
        self.wait_until_ready(NODES[SOUTH].start)?;
        self.operator.deploy();
        self.set_has_all_nodes(true);
        Ok(())
    }

    fn wait_until_ready(&self, at: usize) -> anyhow::Result<()> {
        wait_up_to(STEP_TIMEOUT, "the node is ready without the other site", || {
            self.operator.cluster.http(at).get("/readyz").is_ok_and(|response| response.status == 200)
        })
    }

    /// Kills the nodes of the south while its clients have requests in progress.
    fn kill_south(&mut self) -> anyhow::Result<()> {
        self.operator.application.sites[SOUTH].is_running.store(false, Ordering::SeqCst);
        NODES[SOUTH].clone().try_for_each(|at| self.operator.cluster.kill(at))
    }

    fn resume_south(&self) {
        let Operator { application, cluster, recorder, secret, .. } = &*self.operator;
        recorder.observe(cluster);
        application.sites[SOUTH].deployment.update(cluster, NODES[SOUTH].clone(), secret);
        application.sites[SOUTH].is_running.store(true, Ordering::SeqCst);
    }

    fn restart_south(&mut self) -> anyhow::Result<()> {
        self.kill_south()?;
        let cluster = &mut self.operator.cluster;
        NODES[SOUTH].clone().try_for_each(|at| cluster.restart(at))?;
        NODES[SOUTH].clone().try_for_each(|at| self.wait_until_ready(at))?;
        self.resume_south();
        Ok(())
    }

    /// Destroys the south shortly after its link has failed, so that it has writes to lose.
    fn destroy_south(&mut self) -> anyhow::Result<()> {
        catch_up(&self.operator.cluster)?;
        self.set_links(BROKEN);
        sleep(Duration::from_secs(3));
        let mut safe_until = Instant::now();
        for at in NODES[SOUTH].clone() {
            safe_until = safe_until.min(delivered_until(&self.operator.cluster, at)?);
        }
        self.kill_south()?;
        let lag = safe_until.elapsed();
        println!("the destroyed site had a lag of {lag:.1?}");
        ensure!(lag < JOURNAL_TIME, "the site had a lag of {lag:?}");
        for client in self.clients {
            client.lock().lose_writes(SOUTH, safe_until);
        }
        self.operator.application.forget_replies(SOUTH);
        Ok(())
    }

    /// Follows "Rebuild a lost site" in the guide.
    fn rebuild_south(&mut self) -> anyhow::Result<()> {
        self.operator.gramme("plan unsafe-recover n3 n4 --accept-data-loss")?;
        self.operator.cluster.rejoin_from(NODES[SOUTH].start)?;
        self.apply(&layout()?, "")
    }

    fn connections(&self) -> [Connections<'_>; 2] {
        [NORTH, SOUTH].map(|site| Connections::new(&self.operator.application.sites[site].deployment))
    }

    fn create_sessions(&self, event: SiteEvent) -> anyhow::Result<()> {
        let [mut north, _] = self.connections();
        for session in shared_sessions(event) {
            north.redis(&["SET", &session.key, "old"])?;
        }
        Ok(())
    }

    fn delete_sessions(&self, event: SiteEvent) -> anyhow::Result<()> {
        let mut connections = self.connections();
        for SharedSession { key, deleted_at, is_rewritten } in shared_sessions(event) {
            connections[deleted_at].redis(&["DEL", &key])?;
            if is_rewritten {
                connections[1 - deleted_at].redis(&["SET", &key, "new"])?;
            }
        }
        Ok(())
    }

    /// Checks that strict keys and messages between the sites work again, because an event tolerates their failures.
    fn check_remote_requests(&self) -> anyhow::Result<()> {
        for site in [NORTH, SOUTH] {
            self.connections()[site].redis(&["INCR", "lock:healed"])?;
            self.check_message(site, 1 - site)?;
        }
        Ok(())
    }

    /// Checks that a subscriber at the site `to` receives a message from another node, at the site `from`.
    fn check_message(&self, from: usize, to: usize) -> anyhow::Result<()> {
        let channel = format!("check:{from}:{to}");
        let sites = &self.operator.application.sites;
        let mut subscriber = Connections::to_node(&sites[to].deployment, 0);
        subscriber.redis(&["SUBSCRIBE", &channel])?;
        let mut publisher = Connections::to_node(&sites[from].deployment, 1);
        publisher.redis(&["PUBLISH", &channel, "hello"])?;
        subscriber
            .with_redis(receive)
            .with_context(|| format!("site {to} has no message from site {from}"))?;
        Ok(())
    }

    /// Pauses the load, and checks the clients' recent writes, the counters, and the shared sessions of the `past` events.
    fn compare_sites(&self, past: &[SiteEvent]) -> anyhow::Result<()> {
        let mut paused: Vec<_> = self.clients.iter().map(Mutex::lock).collect();
        catch_up(&self.operator.cluster)?;
        concurrently(paused.iter_mut().map(|client| &mut **client), |client| Ok(client.verify_changes()?))?;
        let application = self.operator.application;
        let [mut north, mut south] = self.connections();
        ensure!(
            application.read_counters(&mut north)? == application.read_counters(&mut south)?,
            "the sites' counters differ"
        );
        for SharedSession { key, is_rewritten, .. } in past.iter().copied().flat_map(shared_sessions) {
            let expected: &[u8] = if is_rewritten { b"new" } else { b"" };
            for connections in [&mut north, &mut south] {
                let found = connections.redis(&["GET", &key])?;
                ensure!(found.strings().concat() == expected, "{key} is {found}");
            }
        }
        Ok(())
    }
}

struct SharedSession {
    key: String,
    /// The site that deletes the session.
    deleted_at: usize,
    /// Whether the other site then writes the session, concurrently with the delete.
    is_rewritten: bool,
}

fn shared_sessions(event: SiteEvent) -> impl Iterator<Item = SharedSession> {
    (0..SHARED_SESSIONS).map(move |number| SharedSession {
        key: format!("session:{event:?}:{number}"),
        deleted_at: number % 2,
        is_rewritten: number % 5 == 0,
    })
}
