//! Erases deleted, overwritten and expired values from this node's files, on an operator's request.
//!
//! The store can erase only the rows that it has replaced. A current row can also hold such a value, because this replica has missed
//! the delete, or because the value is hidden in one of the key's versions. An erasure therefore has three stages:
//!
//! 1. It waits until all members have delivered the writes from before its start. That also deletes this node's hints.
//! 2. It reads all rows, and replaces the versions that hide a value (`hidden.rs`). It does so again after the writes that were
//!    running meanwhile have arrived, because those can have copied such a value.
//! 3. It has the store erase the replaced rows.
//!
//! All changes are ordinary writes, checkpoints and copies of tables. An erasure has no state on disk, so a restart ends it.

mod hidden;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::join_all;
use gramme_api::{ClientRequest, ClusterStatus, NodeStatus, Response};
use gramme_config::config::AUDIT_TARGET;
use gramme_gossip::MemberState;
use gramme_replica::MAX_COPY_AGE_MS;
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_storage::raw::{Namespace, Range, Store};
use gramme_wire::ClientMessage;
use gramme_wire::client::{Erase, EraseReply, ErasureAction, ErasureStage};
use parking_lot::{Condvar, Mutex};
use tokio::time::sleep;

use self::hidden::HiddenValues;
use super::disk_monitor::{block_on, call_node};
use super::handle::Handle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a waiting erasure checks whether it must stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polls for which an erasure waits for the other members.
const MAX_CATCH_UP_POLLS: u32 = 300;
/// The number of further attempts to replace a hidden value. They last longer than the purge of an expired one.
const MAX_RETRIES: u32 = 90;
/// The number of keys that may wait for another attempt.
const MAX_RETRIED_KEYS: usize = 1_000;
const PAGE_ROWS: usize = 1_024;
const CONCURRENT_WRITES: usize = 8;
/// The number of bytes for which an erasure pauses at a time, so that it notices a stop.
const PAUSE_BYTES: u64 = 1 << 20;

/// The state that the eraser thread shares with the workers.
pub(super) struct Eraser {
    /// The number of erasures that were requested, and the state of the last one.
    latest: Mutex<(u64, EraseReply)>,
    requested: Condvar,
    /// Held while the thread uses the store.
    running: Mutex<()>,
}

const fn state(stage: ErasureStage, percent: u8) -> EraseReply {
    EraseReply { stage, percent, problems: Vec::new() }
}

impl Eraser {
    pub(super) const fn new() -> Self {
        Self {
            latest: Mutex::new((0, state(ErasureStage::Idle, 0))),
            requested: Condvar::new(),
            running: Mutex::new(()),
        }
    }

    /// Performs `action`, and returns the state of the last erasure. A new erasure replaces a running one.
    pub(super) fn handle(&self, action: ErasureAction) -> EraseReply {
        let mut latest = self.latest.lock();
        if action == ErasureAction::Start {
            *latest = (latest.0 + 1, state(ErasureStage::CatchingUp, 0));
            self.requested.notify_one();
        }
        latest.1.clone()
    }

    /// Waits until the thread has released the store. The node must be stopping.
    pub(super) fn join(&self) {
        drop(self.running.lock());
    }
}

impl Handle {
    /// Starts or queries the erasure of deleted values on `node`, and returns its state.
    ///
    /// # Errors
    /// Fails if the node does not reply. It may still have started an erasure.
    pub async fn erase(&self, node: NodeId, action: ErasureAction) -> anyhow::Result<EraseReply> {
        if node == self.node_id() {
            return Ok(self.shared.eraser.handle(action));
        }
        let shared = Arc::clone(&self.shared);
        let call = move || call_node(&shared.config, node, &ClientMessage::Erase(Erase { action }));
        match tokio::task::spawn_blocking(call).await?? {
            ClientMessage::EraseReply(reply) => Ok(reply),
            other => bail!("node {node} replied with {}", other.name()),
        }
    }
}

/// Runs the eraser thread until the node stops.
pub(super) fn run(handle: &Handle, store: &Weak<Store>) {
    gramme_storage::gramme_engine::lower_thread_priority();
    let eraser = &handle.shared.eraser;
    let mut number = 0;
    loop {
        let mut latest = eraser.latest.lock();
        if latest.0 == number {
            eraser.requested.wait_for(&mut latest, POLL_INTERVAL);
        }
        let is_requested = std::mem::replace(&mut number, latest.0) != latest.0;
        drop(latest);
        let _running = eraser.running.lock();
        if handle.shared.stopping.load(Ordering::Acquire) {
            return;
        }
        if is_requested && let Some(store) = store.upgrade() {
            Erasure { handle: handle.clone(), number }.run(&store);
        }
    }
}

#[derive(Clone)]
struct Erasure {
    handle: Handle,
    number: u64,
}

impl Erasure {
    fn should_stop(&self) -> bool {
        let shared = &self.handle.shared;
        shared.stopping.load(Ordering::Acquire) || shared.eraser.latest.lock().0 != self.number
    }

    fn report(&self, state: EraseReply) {
        let mut latest = self.handle.shared.eraser.latest.lock();
        if latest.0 == self.number {
            latest.1 = state;
        }
    }

    fn run(&self, store: &Store) {
        tracing::info!(target: AUDIT_TARGET, "audit: erasing deleted values");
        let prepared = store
            .check_erasable()
            .map_err(anyhow::Error::from)
            .and_then(|()| self.run_until_stopped(self.catch_up()));
        let results = match prepared {
            // The files are worth erasing even if some keys remain.
            Ok(()) => vec![self.run_until_stopped(self.rewrite_keys_twice(store)), self.rewrite_files(store)],
            Err(error) => vec![Err(error)],
        };
        let mut problems: Vec<String> =
            results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        if !problems.is_empty() && self.should_stop() {
            problems = vec!["the erasure was interrupted".to_owned()];
        }
        if problems.is_empty() {
            tracing::info!(target: AUDIT_TARGET, "audit: erased deleted values");
            self.report(state(ErasureStage::Done, 100));
        } else {
            tracing::warn!(target: AUDIT_TARGET, ?problems, "audit: deleted values may remain");
            self.report(EraseReply { problems, ..state(ErasureStage::Failed, 0) });
        }
    }

    fn run_until_stopped(&self, stage: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let stopped = async {
            while !self.should_stop() {
                sleep(STOP_POLL_INTERVAL).await;
            }
        };
        block_on(async {
            tokio::select! {
                result = stage => result,
                () = stopped => Err(anyhow!("the erasure was stopped")),
            }
        })
    }

    /// Returns a function that pauses after the given number of bytes, as the limit for background work requires.
    fn pacer(&self) -> impl FnMut(u64) -> io::Result<()> {
        let mut reader = self.handle.shared.disk_monitor.pace.reader(move || self.should_stop());
        move |bytes| {
            let mut steps = 0..bytes.div_ceil(PAUSE_BYTES);
            steps.try_for_each(|step| reader((bytes - step * PAUSE_BYTES).min(PAUSE_BYTES) as usize))
        }
    }

    async fn status(&self) -> anyhow::Result<Box<ClusterStatus>> {
        // This refreshes the members' reports.
        self.handle.request(ClientRequest::Transfers).await;
        match self.handle.request(ClientRequest::Status).await {
            Some(Response::Status(status)) => Ok(status),
            _ => bail!("the node is shutting down"),
        }
    }

    /// Waits until every member has delivered the writes that it has now.
    async fn catch_up(&self) -> anyhow::Result<()> {
        self.report(state(ErasureStage::CatchingUp, 0));
        let start = self.status().await?;
        let has_delivered = |node: &NodeStatus| {
            node.has_reported
                && node.is_quorum_eligible
                && node.handoff_confirmed_us > start.monotonic_us
                && !node.has_pending_handoff
                && !node.needs_anti_entropy
                && !node.has_unacknowledged_writes
        };
        let mut obstacle = String::new();
        for _ in 0..MAX_CATCH_UP_POLLS {
            sleep(POLL_INTERVAL).await;
            let status = self.status().await?;
            let pending = status.nodes.iter().filter(|node| !has_delivered(node));
            obstacle = match pending.max_by_key(|node| node.state == MemberState::Down) {
                Some(node) if node.state == MemberState::Down => {
                    bail!("node {} is down, so deletes and hints cannot be delivered; start it", node.id)
                }
                Some(node) => format!("node {} has not finished its handoff or repair", node.id),
                None if status.transferring > 0 => "partitions are being transferred".to_owned(),
                None => return Ok(()),
            };
        }
        bail!("{obstacle}; wait until `gramme status` no longer reports that")
    }

    /// Replaces all versions that hide a value, and then those of the writes that began before their coordinator had the result.
    async fn rewrite_keys_twice(&self, store: &Store) -> anyhow::Result<()> {
        self.rewrite_keys(store).await?;
        // Other members may have rewritten some keys first. No write that begins after this can copy their hidden values.
        self.catch_up().await?;
        // A member does not report a script or a block before it commits.
        sleep(Duration::from_millis(MAX_COPY_AGE_MS)).await;
        self.catch_up().await?;
        self.rewrite_keys(store).await
    }

    /// Replaces all versions that hide a value, and waits until the rows of dropped indexes are deleted.
    async fn rewrite_keys(&self, store: &Store) -> anyhow::Result<()> {
        let handle = &self.handle;
        let now_ms = handle.shared.clock.unix_time().as_millis() as u64;
        let mut pause = self.pacer();
        let mut remaining = Vec::new();
        let mut range = Range::new(Namespace::Data, 0, u64::MAX);
        loop {
            let done = range.after.as_ref().map_or(0, |after| after.hash);
            self.report(state(ErasureStage::RewritingKeys, percent(done, u64::MAX)));
            let page = store.scan(&range, PAGE_ROWS).context("cannot read all keys")?;
            let layout = Arc::clone(&handle.shared.peer_snapshot().layout);
            let mut bytes = 0;
            let mut found = Vec::new();
            for (name, row) in page.rows {
                let partition = PartitionId::from_hash(KeyHash(name.hash), layout.depth());
                ensure!(
                    layout.all_owners(partition).any(|owner| owner == handle.node_id()),
                    "the node still has partitions that it no longer owns; wait until `gramme transfers` shows none"
                );
                bytes += name.key.len()
                    + row.value.len()
                    + row.layers.iter().map(bytes::Bytes::len).sum::<usize>();
                found.extend(HiddenValues::find(handle, name, row, now_ms).await?);
            }
            remaining.extend(self.replace_all(store, found).await?);
            if remaining.len() > MAX_RETRIED_KEYS {
                return check_replaced(&remaining);
            }
            pause(bytes as u64)?;
            let Some(last) = page.next else { break };
            range.after = Some(last);
        }
        for _ in 0..MAX_RETRIES {
            if remaining.is_empty() && !self.status().await?.is_cleaning_indexes {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
            remaining = self.replace_all(store, remaining).await?;
        }
        check_replaced(&remaining)?;
        bail!(
            "the node is still deleting the rows of a dropped index; wait until `gramme status` shows no share for the job `indexes`"
        )
    }

    /// Tries to replace the versions of `keys`, and returns the keys whose rows still have one of them.
    async fn replace_all(
        &self,
        store: &Store,
        mut keys: Vec<HiddenValues>,
    ) -> anyhow::Result<Vec<HiddenValues>> {
        for chunk in keys.chunks_mut(CONCURRENT_WRITES) {
            for result in join_all(chunk.iter_mut().map(|key| key.replace(&self.handle, store))).await {
                result?;
            }
        }
        keys.retain(HiddenValues::is_stored);
        Ok(keys)
    }

    fn rewrite_files(&self, store: &Store) -> anyhow::Result<()> {
        self.report(state(ErasureStage::RewritingFiles, 0));
        let erasure = self.clone();
        let mut pause = self.pacer();
        let mut total_bytes = store.stats().engine_bytes;
        store.erase(
            move || erasure.should_stop(),
            |step| {
                total_bytes = total_bytes.max(step.remaining_bytes);
                let done = percent(total_bytes - step.remaining_bytes, total_bytes);
                self.report(state(ErasureStage::RewritingFiles, done));
                // The store notices a stop by itself.
                let _ = pause(step.processed_bytes);
            },
        )?;
        Ok(())
    }
}

fn percent(part: u64, whole: u64) -> u8 {
    (100 * u128::from(part) / u128::from(whole.max(1))) as u8
}

/// Fails if any keys remain. The message names none of them, because it is logged.
fn check_replaced(remaining: &[HiddenValues]) -> anyhow::Result<()> {
    let count = remaining.len();
    ensure!(
        count == 0,
        "{count} or more keys still hold removed or expired values, because {}",
        remaining
            .iter()
            .find_map(HiddenValues::failure)
            .unwrap_or("the node has not purged them yet; wait for its scrub")
    );
    Ok(())
}
