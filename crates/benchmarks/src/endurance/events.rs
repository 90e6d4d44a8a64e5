//! The operations and failures that the cluster goes through. Each follows the documentation, and ends with a healthy cluster.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use gramme_testkit::disk_faults::{Shim, files_below};
use gramme_testkit::processes::freeze;
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, plan_id, wait_up_to};
use rustix::process::Signal;

use super::application::{Application, PLANS, Page, parse};
use super::host::{Host, fill_disk, mount_disk};
use super::record::{Handoff, Recorder, Tolerance};

/// The duration of a failure that ends by itself.
const OUTAGE: Duration = Duration::from_secs(30);
/// The time that the instances of an application take to pick up a new configuration.
const DEPLOYMENT_TIME: Duration = Duration::from_secs(8);
/// The maximum time for one step of an event, such as the recovery of a node's data.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The time for which a node's certificate must stay valid after each jump. It is renewed with a third of a year left.
const MIN_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(120 * 86_400);
/// The maximum time from a jump to the renewal of a certificate.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between requests for the progress of hinted handoff, which compete with the load.
const HINT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of keys that are deleted and restored.
const ARCHIVE_KEYS: usize = 200;
/// The file that fills a disk, relative to the store.
const FILLER: &str = "lost+found/filler";
/// The node whose disk is replaced with a file system of its own, which can then fill up.
const SMALL_DISK_NODE: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(super) enum Event {
    RollingRestart,
    Upgrade,
    AddNode,
    KillOneOfFour,
    RemoveNode,
    RotateCa,
    RotateSecret,
    BuildIndex,
    BackupAndRestore,
    Kill,
    Freeze,
    Isolate,
    SlowDisk,
    HungReads,
    PacketLoss,
    LostDisk,
    FullDisk,
    ReadErrors,
    CorruptBlock,
    Day,
    Week,
    Year,
}

impl Event {
    /// Returns the event that must precede this one.
    pub(super) const fn prerequisite(self) -> Option<Self> {
        match self {
            Self::KillOneOfFour | Self::RemoveNode => Some(Self::AddNode),
            Self::FullDisk => Some(Self::LostDisk),
            _ => None,
        }
    }

    pub(super) const fn describe(self) -> (&'static str, Tolerance) {
        use Tolerance::{Failures, Nothing, Reconnections};
        match self {
            Self::RollingRestart => ("Rolling restart", Reconnections),
            Self::Upgrade => ("Upgrade", Reconnections),
            Self::AddNode => ("Add a node", Nothing),
            Self::KillOneOfFour => ("One of four nodes killed for 30 s", Failures),
            Self::RemoveNode => ("Remove a node", Reconnections),
            Self::RotateCa => ("Rotate the CA", Nothing),
            Self::RotateSecret => ("Rotate a secret", Nothing),
            Self::BuildIndex => ("Build an index", Nothing),
            Self::BackupAndRestore => ("Back up and restore", Nothing),
            Self::Kill => ("Node killed for 30 s", Failures),
            Self::Freeze => ("Node frozen for 30 s", Failures),
            Self::Isolate => ("Node isolated for 30 s", Failures),
            Self::SlowDisk => ("Syncs take 2 s for 60 s", Failures),
            Self::HungReads => ("Reads hang for 60 s", Failures),
            Self::PacketLoss => ("30 % packet loss for 60 s", Failures),
            Self::LostDisk => ("Disk lost", Failures),
            Self::FullDisk => ("Disk full for 60 s", Failures),
            Self::ReadErrors => ("Read errors", Failures),
            Self::CorruptBlock => ("Corrupt blocks", Failures),
            // The requests that are in progress during a jump time out.
            Self::Day => ("Clocks jump a day", Failures),
            Self::Week => ("Clocks jump a week", Failures),
            Self::Year => ("Clocks jump two months, six times", Failures),
        }
    }
}

pub(super) struct Operator<'a> {
    pub(super) cluster: TestCluster,
    pub(super) application: &'a Application,
    pub(super) recorder: &'a Recorder,
    pub(super) host: Host,
    pub(super) shim: Shim,
    /// The directory for backups.
    pub(super) directory: PathBuf,
    /// The application's secret.
    pub(super) secret: String,
    /// The size of a replacement disk.
    pub(super) disk_bytes: u64,
}

impl Operator<'_> {
    pub(super) fn run(&mut self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::RollingRestart => self.restart_all(),
            Event::Upgrade => self.upgrade(),
            Event::AddNode => self.add_node(),
            Event::KillOneOfFour => self.kill_one_of_four(),
            Event::RemoveNode => self.remove_node(),
            Event::RotateCa => self.rotate_ca(),
            Event::RotateSecret => self.rotate_secret(),
            Event::BuildIndex => self.build_index(),
            Event::BackupAndRestore => self.back_up_and_restore(),
            Event::Kill => self.kill(),
            Event::Freeze => self.freeze(),
            Event::Isolate => self.isolate(),
            Event::SlowDisk => self.delay_disk(0, Duration::from_secs(2), Duration::ZERO),
            Event::HungReads => self.delay_disk(1, Duration::ZERO, Duration::MAX),
            Event::PacketLoss => self.lose_packets(),
            Event::LostDisk => self.replace_disk(),
            Event::FullDisk => self.fill_disk(),
            Event::ReadErrors => self.break_table(),
            Event::CorruptBlock => self.corrupt_table(),
            Event::Day => self.jump(1),
            Event::Week => self.jump(7),
            Event::Year => (0..6).try_for_each(|_| self.jump(61)),
        }?;
        self.wait_until_healthy()
    }

    /// Ends the faults that a failed event may have left, so that the next event can run.
    pub(super) fn recover(&mut self) -> anyhow::Result<()> {
        self.host.repair_network()?;
        self.shim.repair_disk();
        for at in 0..self.cluster.nodes() {
            let filler = self.store(at).join(FILLER);
            if filler.exists() {
                fs::remove_file(filler)?;
            }
            if self.cluster.has_exited(at) {
                self.cluster.restart(at)?;
            }
            self.cluster.signal(at, Signal::CONT)?;
        }
        self.deploy();
        self.wait_until_healthy()
    }

    /// Runs a `gramme` command as the admin, and returns its trimmed output.
    pub(super) fn gramme(&self, command: &str) -> anyhow::Result<String> {
        Ok(self.cluster.run(&Vec::from_iter(command.split(' ')))?.trim().to_owned())
    }

    /// Runs a `gramme` command that waits for the cluster, and ends it after [`STEP_TIMEOUT`].
    pub(super) fn wait_with(&self, command: &str) -> anyhow::Result<()> {
        let log = self.directory.join("command.log");
        let output = File::create(&log)?;
        let mut child = self.cluster.command();
        child.args(command.split(' ')).stdout(output.try_clone()?).stderr(output);
        let mut child = xtask::run::ChildGuard(child.spawn()?);
        // Only a node that is being removed may exit.
        let has_exited = || (0..self.cluster.nodes()).filter(|at| !self.cluster.has_exited(*at)).count() < 3;
        let waited =
            wait_up_to(STEP_TIMEOUT, command, || has_exited() || !matches!(child.0.try_wait(), Ok(None)));
        ensure!(!has_exited(), "a node has exited");
        let is_success = waited.is_ok() && child.0.wait()?.success();
        ensure!(is_success, "gramme {command} has failed or timed out:\n{}", fs::read_to_string(log)?);
        Ok(())
    }

    pub(super) fn wait_until_healthy(&self) -> anyhow::Result<()> {
        self.wait_with("status --wait")
    }

    /// Gives the application and the monitoring the current addresses and credentials.
    pub(super) fn deploy(&self) {
        let count = self.cluster.nodes() / self.application.sites.len();
        for (number, site) in self.application.sites.iter().enumerate() {
            site.deployment.update(&self.cluster, number * count..(number + 1) * count, &self.secret);
        }
        self.recorder.observe(&self.cluster);
    }

    pub(super) fn start(&mut self, at: usize, args: &[&str]) -> anyhow::Result<()> {
        self.cluster.restart_with(at, args)?;
        self.recorder.observe(&self.cluster);
        Ok(())
    }

    pub(super) fn restart_all(&mut self) -> anyhow::Result<()> {
        for at in 0..self.cluster.nodes() {
            self.wait_until_healthy()?;
            self.cluster.stop(at, Signal::TERM)?;
            self.start(at, &[])?;
        }
        self.wait_until_healthy()
    }

    fn upgrade(&mut self) -> anyhow::Result<()> {
        let version = self.cluster.http(0).status()?.cluster_version;
        self.cluster.set_variable("GRAMME_TEST_NEXT_VERSION", "1");
        self.restart_all()?;
        self.commit("plan upgrade")?;
        self.cluster
            .http(0)
            .wait_for_status("the cluster version rises", |status| status.cluster_version > version)
    }

    /// Stages a change, commits it, and waits for its transfers.
    pub(super) fn commit(&self, change: &str) -> anyhow::Result<()> {
        let staged = self.gramme(change)?;
        self.gramme(&format!("plan commit --id {}", plan_id(&staged)?))?;
        self.wait_with("transfers --watch")
    }

    /// Adds a node to the zone of the oldest one.
    fn add_node(&mut self) -> anyhow::Result<()> {
        let status = self.cluster.http(0).status()?;
        let oldest =
            status.nodes.iter().find(|node| node.is_self).context("the status lacks its own node")?;
        self.cluster.join_node()?;
        self.recorder.observe(&self.cluster);
        let added = self.cluster.node_id(self.cluster.nodes() - 1)?;
        self.commit(&format!("plan add {added} --zone {}", oldest.zone))?;
        self.deploy();
        Ok(())
    }

    /// Kills a node while there are more nodes than replicas, and checks that it receives its missed writes as hints.
    fn kill_one_of_four(&mut self) -> anyhow::Result<()> {
        ensure!(self.cluster.nodes() > 3, "add a node first");
        // This node is alone in its zone, so it owns every partition.
        self.cluster.kill(1)?;
        sleep(OUTAGE);
        let delivered_before = self.cluster.total_stat("hints_delivered_total")?;
        let hints = self.cluster.total_stat("hints_pending")?;
        let started_at = Instant::now();
        self.start(1, &[])?;
        ensure!(hints > 0, "no node has stored a hint during the outage");
        // The load can add a hint at any time, so the backlog need not be empty at the moment of a poll.
        wait_up_to(STEP_TIMEOUT, "the hints are delivered", || {
            sleep(HINT_POLL_INTERVAL);
            self.cluster
                .total_stat("hints_delivered_total")
                .is_ok_and(|total| total >= delivered_before + hints)
        })?;
        self.wait_until_healthy()?;
        self.recorder.lock().handoff = Some(Handoff { hints, until_healthy: started_at.elapsed() });
        Ok(())
    }

    /// Removes the oldest node.
    fn remove_node(&mut self) -> anyhow::Result<()> {
        ensure!(self.cluster.nodes() > 3, "add a node first");
        self.commit(&format!("plan remove {}", self.cluster.node_id(0)?))?;
        ensure!(self.cluster.wait_for_exit(0)? == Some(0), "the removed node has failed");
        fs::remove_dir_all(self.store(0))?;
        self.cluster.forget_node(0);
        self.deploy();
        Ok(())
    }

    fn rotate_ca(&mut self) -> anyhow::Result<()> {
        let nodes = 0..self.cluster.nodes();
        self.cluster.admin(0, &["certificate", "rotate-ca"])?;
        for (at, file) in nodes.clone().skip(1).flat_map(|at| [(at, "ca.pem"), (at, "ca.key")]) {
            fs::copy(self.cluster.node_dir(0).join(file), self.cluster.node_dir(at).join(file))?;
        }
        for step in [&["certificate", "renew"][..], &["certificate", "rotate-ca", "--finish"]] {
            self.cluster.reload_ca()?;
            self.deploy();
            sleep(DEPLOYMENT_TIME);
            nodes.clone().try_for_each(|at| self.cluster.admin(at, step).map(drop))?;
        }
        // From now on, clients trust only the new CA.
        sleep(DEPLOYMENT_TIME);
        self.cluster.reload_ca()?;
        self.deploy();
        Ok(())
    }

    fn rotate_secret(&mut self) -> anyhow::Result<()> {
        self.secret = self.gramme("user rotate-secret app --keep-old 1h")?;
        self.deploy();
        sleep(DEPLOYMENT_TIME);
        let file = self.directory.join("app.secret");
        fs::write(&file, &self.secret)?;
        self.gramme(&format!("user rotate-secret app --secret-file {}", text(&file))).map(drop)
    }

    /// Indexes the profiles, and counts those of one plan.
    fn build_index(&self) -> anyhow::Result<()> {
        self.wait_with("index create --type redis 0 by-plan --prefix profile: --field plan:number")?;
        let mut found = 0;
        let mut after = String::new();
        loop {
            let path = format!("/types/redis/buckets/0/indexes/by-plan/keys?eq=0{after}");
            let Page { items, next } = parse(&self.cluster.http(0).get(&path)?)?;
            found += items.len();
            let Some(next) = next else { break };
            after = format!("&after={next}");
        }
        let expected = self.application.profiles.div_ceil(PLANS) * super::CLIENTS;
        ensure!(found == expected, "the new index has {found} of {expected} profiles");
        Ok(())
    }

    /// Takes a backup, deletes a bucket's keys by mistake, and restores that bucket.
    fn back_up_and_restore(&self) -> anyhow::Result<()> {
        let http = self.cluster.http(0);
        let location = self.directory.join("backup");
        let paths = || (0..ARCHIVE_KEYS).map(|key| format!("/buckets/archive/keys/{key}"));
        paths().try_for_each(|path| http.put(&path, &[], path.as_bytes())?.assert_status(204).map(drop))?;
        self.wait_with(&format!("backup {} --create", text(&location)))?;
        paths().try_for_each(|path| http.send("DELETE", &path, &[], b"")?.assert_status(204).map(drop))?;
        self.wait_with(&format!("restore {} --bucket archive", text(&location)))?;
        paths().try_for_each(|path| http.get(&path)?.assert_body(path.as_bytes()).map(drop))?;
        Ok(fs::remove_dir_all(location)?)
    }

    fn kill(&mut self) -> anyhow::Result<()> {
        self.cluster.kill(0)?;
        sleep(OUTAGE);
        self.start(0, &[])
    }

    fn freeze(&self) -> anyhow::Result<()> {
        freeze(self.cluster.node_pid(1))?;
        sleep(OUTAGE);
        self.cluster.signal(1, Signal::CONT)
    }

    fn isolate(&self) -> anyhow::Result<()> {
        let address: std::net::SocketAddr = self.cluster.quic_address(2).parse()?;
        self.host.drop_datagrams(address.port(), 100)?;
        let isolated_at = Instant::now();
        self.cluster.wait_until_peer_down(0)?;
        sleep(OUTAGE.saturating_sub(isolated_at.elapsed()));
        self.host.repair_network()
    }

    /// Delays the disk calls of one node, and checks that the status at another node reports it.
    fn delay_disk(&self, at: usize, sync: Duration, read: Duration) -> anyhow::Result<()> {
        let directory = self.cluster.node_dir(at);
        let name = directory.file_name().context("the node's directory has no name")?.display().to_string();
        self.shim.delay_files(&format!("/{name}/data/"), sync, read)?;
        let delayed_at = Instant::now();
        self.cluster.http(at + 1).wait_for_status("the status names the degraded node", |status| {
            status
                .checks
                .iter()
                .any(|check| check.label().ends_with(" node-degraded") && check.message.contains(&name))
        })?;
        sleep((2 * OUTAGE).saturating_sub(delayed_at.elapsed()));
        self.shim.repair_disk();
        self.wait_until_not_degraded(at)
    }

    fn lose_packets(&self) -> anyhow::Result<()> {
        let address: std::net::SocketAddr = self.cluster.quic_address(2).parse()?;
        self.host.drop_datagrams(address.port(), 30)?;
        sleep(2 * OUTAGE);
        self.host.repair_network()?;
        self.wait_until_not_degraded(2)
    }

    fn wait_until_not_degraded(&self, at: usize) -> anyhow::Result<()> {
        wait_up_to(STEP_TIMEOUT, "the node is no longer degraded", || {
            self.cluster.http(at).metric("gramme_degraded").is_ok_and(|value| value < 1.0)
        })
    }

    fn store(&self, at: usize) -> PathBuf {
        self.cluster.node_dir(at).join("data")
    }

    fn replace_disk(&mut self) -> anyhow::Result<()> {
        let store = self.store(SMALL_DISK_NODE);
        self.cluster.kill(SMALL_DISK_NODE)?;
        fs::remove_dir_all(&store)?;
        mount_disk(&store, self.disk_bytes)?;
        let started_at = Instant::now();
        self.start(SMALL_DISK_NODE, &["--lost-disk"])?;
        self.wait_until_healthy()?;
        let seconds = started_at.elapsed().as_secs_f64();
        let bytes = self.cluster.http(SMALL_DISK_NODE).stat("object_bytes")?;
        let expected = self.cluster.http(0).stat("object_bytes")?;
        // Quorum reads would not reveal an incomplete replica. The difference is garbage and concurrent writes.
        ensure!(bytes >= expected / 100 * 98, "the node is healthy with {bytes} of {expected} bytes");
        self.recorder.lock().recovery_bytes_per_second = Some(bytes as f64 / seconds);
        Ok(())
    }

    /// Lets another program take all free space. Restarts the node if it exits, as its systemd unit does.
    fn fill_disk(&mut self) -> anyhow::Result<()> {
        let store = self.store(SMALL_DISK_NODE);
        ensure!(store.join("lost+found").exists(), "replace the disk first, so that it is safe to fill");
        let filler = store.join(FILLER);
        let filled_at = Instant::now();
        fill_disk(&filler)?;
        let mut was_reported = false;
        while filled_at.elapsed() < 2 * OUTAGE {
            sleep(Duration::from_secs(2));
            if self.cluster.has_exited(SMALL_DISK_NODE) {
                self.start(SMALL_DISK_NODE, &[])?;
            }
            was_reported |=
                self.gramme("status").is_err_and(|error| error.to_string().contains("ERROR disk-"));
        }
        ensure!(was_reported, "gramme status did not report the full disk");
        Ok(fs::remove_file(filler)?)
    }

    fn break_table(&self) -> anyhow::Result<()> {
        self.damage_table(0, |table, length| self.shim.break_bytes(table, 0..length))?;
        self.wait_until_healthy()?;
        self.shim.repair_disk();
        Ok(())
    }

    fn corrupt_table(&self) -> anyhow::Result<()> {
        self.damage_table(2, |table, length| {
            let garbage: Vec<u8> = (0..length).map(|_| rand::random()).collect();
            Ok(File::options().write(true).open(table)?.write_all_at(&garbage, 0)?)
        })
    }

    /// Damages the first half of one of a node's tables, and waits until the node has given up those rows. With less, it
    /// would take minutes until a client reads one of them.
    fn damage_table(
        &self,
        at: usize,
        damage: impl Fn(&Path, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let http = self.cluster.http(at);
        let before = http.stat("partitions_corrupt_total")?;
        // Most tables hold profiles. Try another if clients do not read this one, or a compaction has replaced it.
        for eighths in [6, 5, 4, 3] {
            let mut tables = Vec::new();
            files_below(&self.store(at).join("engine/tables"), &mut tables)?;
            tables.sort_by_cached_key(|table| fs::metadata(table).map_or(0, |table| table.len()));
            let table = tables.swap_remove(tables.len() * eighths / 8);
            let length = fs::metadata(&table)?.len() / 2;
            println!("damaging {length} bytes of {}", table.display());
            damage(&table, length)?;
            let repaired = wait_up_to(STEP_TIMEOUT / 4, "the node repairs its store", || {
                sleep(Duration::from_secs(1));
                self.cluster.has_exited(at)
                    || http.stat("partitions_corrupt_total").is_ok_and(|count| count > before)
            });
            if repaired.is_ok() {
                ensure!(!self.cluster.has_exited(at), "the node has exited");
                return Ok(());
            }
        }
        bail!("the node has not repaired its store")
    }

    /// Moves all clocks forward, and waits until every node has renewed its certificate, if that was due.
    fn jump(&mut self, days: u16) -> anyhow::Result<()> {
        self.host.advance_clocks(days)?;
        let required = (SystemTime::UNIX_EPOCH.elapsed()? + MIN_CERTIFICATE_LIFETIME).as_secs_f64();
        sleep(2 * DEPLOYMENT_TIME);
        for at in 0..self.cluster.nodes() {
            wait_up_to(RENEWAL_TIMEOUT, &format!("node {at} renews its certificate"), || {
                let expiry = self.cluster.http(at).metric("gramme_certificate_expiry_timestamp_seconds");
                expiry.is_ok_and(|expiry| expiry > required)
            })?;
        }
        self.wait_until_healthy()
    }
}
