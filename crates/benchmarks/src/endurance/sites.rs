//! `cargo xtask endurance --sites 2`: the deployment of `docs/multiple-data-centers.md`, and its failures.
//!
//! The clients of a site check their replies against that site's writes, and none of their requests may fail or wait for the
//! other site. Locks need a majority, so separate clients use them. After each event, the test waits until the replication lag
//! shows that the sites have caught up. It then pauses the load, and checks each site against the writes of both.

use std::ops::Range;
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
use super::record::{Replication, Sample, Tolerance};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The indexes of each site's nodes.
const NODES: [Range<usize>; 2] = [0..2, 2..4];
const NORTH: usize = 0;
const SOUTH: usize = 1;
const HEALTHY: LinkConditions =
    LinkConditions { latency: ROUND_TRIP.checked_div(2).unwrap(), loss: 0, bytes_per_second: None };
const LOSSY: LinkConditions = LinkConditions { loss: 5, ..HEALTHY };
const BROKEN: LinkConditions = LinkConditions { loss: 100, ..HEALTHY };
/// The number of sessions that both sites have before an event, and that one of them deletes during it.
const SHARED_SESSIONS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum SiteEvent {
    Healthy,
    Lossy,
    Slow,
    OneWay,
    Broken,
    Restart,
    Destroy,
}

/// The events, their names, and their minutes in a run of 45 minutes.
const EVENTS: [(SiteEvent, &str, u32); 7] = [
    (SiteEvent::Healthy, "Healthy link", 8),
    (SiteEvent::Lossy, "5 % packet loss", 6),
    (SiteEvent::Slow, "Half of the needed bandwidth", 6),
    (SiteEvent::OneWay, "One-way link", 5),
    (SiteEvent::Broken, "Broken link", 10),
    (SiteEvent::Restart, "Site restarted behind a broken link", 6),
    (SiteEvent::Destroy, "Site destroyed and rebuilt", 4),
];

/// Returns the options of the cluster.
///
/// Real sites share no machine, so each gets half of the cores. Otherwise, a site that is being rebuilt, and has no clients to
/// protect, would take the CPU time that the other site's clients need.
pub(super) fn builder() -> anyhow::Result<Builder> {
    let cores = allowed_cores().context("cannot determine the cores that this process may use")?;
    ensure!(cores.len() >= 2, "two sites need at least two cores");
    let (north, south) = cores.split_at(cores.len() / 2);
    Ok(TestCluster::builder(NODES[SOUTH].end)
        .cores(NODES[NORTH].clone(), north)
        .cores(NODES[SOUTH].clone(), south)
        .proxy()
        .layout(layout()?))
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
}

impl Sites<'_, '_> {
    /// Runs all events. Their faults last for `duration` in total.
    pub(super) fn run(&mut self, duration: Duration) -> anyhow::Result<()> {
        let Operator { application, recorder, .. } = *self.operator;
        let total_minutes: u32 = EVENTS.iter().map(|(.., minutes)| minutes).sum();
        let mut healthy_rate = 0;
        // The measurement of the capacity has overloaded the nodes.
        let _ = application.check_waits();
        for (event, name, minutes) in EVENTS {
            let tolerance =
                if event == SiteEvent::Healthy { Tolerance::Nothing } else { Tolerance::RemoteFailures };
            recorder.begin(name, tolerance);
            let started_at = Instant::now();
            let link_bytes_before = self.link_bytes();
            let written_bytes_before = application.written_bytes();
            let catch_up = self.run_event(event, duration * minutes / total_minutes, healthy_rate);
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
                [application.check_waits(), self.compare_sites(event), self.check_remote_requests()]
            {
                if let Err(error) = checked {
                    recorder.fail(error.context(name));
                }
            }
        }
        // A brief stall of all requests, as when the link breaks, is too small a part of its event.
        let record = recorder.lock();
        let mut stalls = Vec::new();
        for Sample { end, results, steal_percent, .. } in &record.samples {
            if results.quantile_ms(0.9) >= ROUND_TRIP.as_millis() as f64 {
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
        duration: Duration,
        healthy_rate: u64,
    ) -> anyhow::Result<Duration> {
        self.create_sessions(event)?;
        catch_up(&self.operator.cluster)?;
        match event {
            SiteEvent::Healthy | SiteEvent::Destroy => {}
            SiteEvent::Lossy => self.set_links(LOSSY),
            SiteEvent::Slow => {
                self.set_links(LinkConditions { bytes_per_second: Some(healthy_rate / 2), ..HEALTHY });
            }
            SiteEvent::OneWay => self.links[NORTH].set(BROKEN),
            SiteEvent::Broken | SiteEvent::Restart => self.set_links(BROKEN),
        }
        self.delete_sessions(event)?;
        sleep(duration / 2);
        match event {
            SiteEvent::Restart => self.restart_south()?,
            SiteEvent::Destroy => self.destroy_south()?,
            _ => {}
        }
        sleep(duration / 2);
        if matches!(event, SiteEvent::OneWay | SiteEvent::Broken | SiteEvent::Restart) {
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
        for at in NODES[SOUTH].clone() {
            gramme_testkit::wait_for("the site is ready without the other one", || {
                cluster.http(at).get("/readyz").is_ok_and(|response| response.status == 200)
            })?;
        }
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
        self.operator.wait_with(&format!("plan apply {}", text(&self.operator.cluster.layout_file())))?;
        self.operator.wait_with("transfers --watch")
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

    /// Pauses the load, and checks the clients' recent writes, the counters, and the shared sessions of all events up to `last`.
    fn compare_sites(&self, last: SiteEvent) -> anyhow::Result<()> {
        let mut paused: Vec<_> = self.clients.iter().map(Mutex::lock).collect();
        catch_up(&self.operator.cluster)?;
        concurrently(paused.iter_mut().map(|client| &mut **client), |client| Ok(client.verify_changes()?))?;
        let application = self.operator.application;
        let [mut north, mut south] = self.connections();
        ensure!(
            application.read_counters(&mut north)? == application.read_counters(&mut south)?,
            "the sites' counters differ"
        );
        for (event, ..) in EVENTS {
            for SharedSession { key, is_rewritten, .. } in shared_sessions(event) {
                let expected: &[u8] = if is_rewritten { b"new" } else { b"" };
                for connections in [&mut north, &mut south] {
                    let found = connections.redis(&["GET", &key])?;
                    ensure!(found.strings().concat() == expected, "{key} is {found}");
                }
            }
            if event == last {
                break;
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
