//! Decides when a request that is sent through a [`Handle`](super::Handle) may enter its shard.
//!
//! A coordinator rejects the requests that exceed its limit, whichever client has caused the load. Requests therefore
//! wait here first, in [`FairPool`]s. The permit travels with the request, so a canceled request counts for as long as the
//! shard has it. Pools are taken in one order, so waiting cannot deadlock. Only the holder of a lock keeps its permit, which then
//! covers its gets and puts, because the requests that have all other permits may be waiting for that lock.
//!
//! The data of a waiting request is charged to its connection. A connection has about one waiting request, because
//! pipelines follow [`Admission::concurrency`].
//!
//! Native requests do not wait here. Their client can turn to another owner, and a put must start within a second. Native
//! reads wait only for their connection (`read_queue.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gramme_admission::{FairPool, Permit};
use gramme_api::ClientRequest;
use gramme_quorum::DEFAULT_TIMEOUT_MS;
use gramme_step::max_requests_per_shard;
use tokio::time::Instant;

use super::ClientId;
use crate::requests::MIN_RUN_TIMEOUT_MS;

/// The maximum number of listing pages that a node reads concurrently. One client can read 16.
const MAX_CONCURRENT_PAGES: u64 = 21;
/// The maximum number of watches, administrative requests and internal requests on their way to one shard.
const MAX_QUEUED_REQUESTS: u64 = 4_096;
/// The number of requests that may wait in addition to those of the connections, such as the pages of abandoned listings.
const EXTRA_WAITING_REQUESTS: u64 = 16_384;
/// The maximum number of retries of a read or write on an overloaded node. With linear backoff, the retries take
/// three seconds in total.
const MAX_BUSY_RETRIES: u32 = 16;
const BUSY_BACKOFF_STEP: Duration = Duration::from_millis(22);
/// The longest wait of a request that has no deadline of its own, in milliseconds.
const MAX_PATIENT_WAIT_MS: u32 = 60_000;

/// The permits for the requests of a node.
#[cfg_attr(test, derive(Clone))]
pub(super) struct Admission {
    shards: Vec<ShardPools>,
    /// A permit covers one page, so a slow client holds none, and a short `SCAN` does not wait for a long `KEYS`.
    pages: Arc<FairPool<ClientId>>,
    /// The share of the running requests for those that can wait for long. More of them would only queue in the shards,
    /// where their timeouts run.
    patient: Arc<FairPool<ClientId>>,
    /// The requests that wait with a deadline. Further ones are rejected at once.
    waiting: Arc<FairPool<ClientId>>,
    /// The number of gets, puts and queries of clients that wait or run.
    load: Arc<AtomicU64>,
    max_requests: u64,
}

#[cfg_attr(test, derive(Clone))]
struct ShardPools {
    /// The gets, puts and queries of clients.
    running: Arc<FairPool<ClientId>>,
    /// The requests that must not wait for those, or that can last for minutes.
    queued: Arc<FairPool<ClientId>>,
}

/// The permit of an admitted request.
pub(super) enum RequestPermit {
    /// The permit of a client's get, put or query, which ends when the response is received.
    Running { _permit: Permit<ClientId>, _load: LoadGuard },
    /// The permit of a request without a deadline, which ends with its last attempt.
    Patient { _share: Permit<ClientId>, _permit: Permit<ClientId>, _load: LoadGuard },
    /// The permit of a get or put that is covered by the permit of its lock.
    Locked { _load: LoadGuard },
    /// The permit of a listing page, which ends when the response is received.
    Page { _permit: Permit<ClientId> },
    /// The permit of any other request, which ends when the shard takes the request.
    Queued { _permit: Permit<ClientId> },
}

/// Counts a request in the node's load until it is dropped.
pub(super) struct LoadGuard(Arc<AtomicU64>);

impl LoadGuard {
    fn new(load: &Arc<AtomicU64>) -> Self {
        load.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(load))
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    pub(super) fn new(max_requests: usize, max_connections: usize, shards: usize) -> Self {
        let pools = |_| ShardPools {
            running: FairPool::new(max_requests_per_shard(max_requests, shards) as u64),
            queued: FairPool::new(MAX_QUEUED_REQUESTS),
        };
        Self {
            shards: (0..shards).map(pools).collect(),
            pages: FairPool::new(MAX_CONCURRENT_PAGES),
            patient: FairPool::new(max_requests.div_ceil(3) as u64),
            // One client may have all connections, but cannot use a whole pool.
            waiting: FairPool::new(2 * (max_connections + max_requests) as u64 + EXTRA_WAITING_REQUESTS),
            load: Arc::default(),
            max_requests: max_requests as u64,
        }
    }

    /// Waits until `request` may enter `shard`. Returns `None` if it is too late, or if too many requests wait.
    ///
    /// The wait is deducted from the request's timeout, so that a write cannot start after its client has
    /// given up. `is_internal` is whether the node itself sends the request.
    pub(super) async fn admit(
        &self,
        shard: usize,
        client: &ClientId,
        is_internal: bool,
        request: &mut ClientRequest,
    ) -> Option<RequestPermit> {
        let pools = &self.shards[shard];
        let timeout_ms = match request {
            ClientRequest::Get(get) if !is_internal => &mut get.options.timeout_ms,
            ClientRequest::Put(put) if !is_internal => &mut put.options.timeout_ms,
            ClientRequest::Range(query) if !is_internal => &mut query.options.timeout_ms,
            ClientRequest::IndexQuery(query) if !is_internal => &mut query.timeout_ms,
            ClientRequest::ListKeys(page) => {
                let permit = self.acquire(&self.pages, client, &mut page.timeout_ms).await?;
                return Some(RequestPermit::Page { _permit: permit });
            }
            _ => {
                let permit = Box::pin(pools.queued.acquire(client.clone(), 1)).await;
                return Some(RequestPermit::Queued { _permit: permit });
            }
        };
        let load = LoadGuard::new(&self.load);
        let permit = self.acquire(&pools.running, client, timeout_ms).await?;
        Some(RequestPermit::Running { _permit: permit, _load: load })
    }

    /// Like [`Self::admit_patient`], but returns `None` instead of waiting. The holder of a lock never waits.
    pub(super) fn try_admit_patient(
        &self,
        shard: usize,
        client: &ClientId,
        request: &ClientRequest,
    ) -> Option<RequestPermit> {
        let load = LoadGuard::new(&self.load);
        if request.has_ticket() {
            return Some(RequestPermit::Locked { _load: load });
        }
        let share = self.patient.try_acquire(client.clone(), 1)?;
        let permit = self.shards[shard].running.try_acquire(client.clone(), 1)?;
        Some(RequestPermit::Patient { _share: share, _permit: permit, _load: load })
    }

    /// Like [`Self::admit`], for a get or put whose timeout starts only when it is admitted.
    pub(super) async fn admit_patient(&self, shard: usize, client: &ClientId) -> Option<RequestPermit> {
        let load = LoadGuard::new(&self.load);
        let mut timeout_ms = MAX_PATIENT_WAIT_MS + MIN_RUN_TIMEOUT_MS;
        let share = self.acquire(&self.patient, client, &mut timeout_ms).await?;
        let permit = self.acquire(&self.shards[shard].running, client, &mut timeout_ms).await?;
        Some(RequestPermit::Patient { _share: share, _permit: permit, _load: load })
    }

    /// Takes a permit from `pool`, and deducts any wait from `timeout_ms`.
    async fn acquire(
        &self,
        pool: &Arc<FairPool<ClientId>>,
        client: &ClientId,
        timeout_ms: &mut u32,
    ) -> Option<Permit<ClientId>> {
        if let Some(permit) = pool.try_acquire(client.clone(), 1) {
            return Some(permit);
        }
        let _waiting = self.waiting.try_acquire(client.clone(), 1)?;
        let started_at = Instant::now();
        let max_wait_ms = *timeout_ms - MIN_RUN_TIMEOUT_MS.min(timeout_ms.div_ceil(2));
        let max_wait = Duration::from_millis(max_wait_ms.into());
        // The wait is boxed to keep the future of every request small.
        let permit = Box::pin(tokio::time::timeout(max_wait, pool.acquire(client.clone(), 1))).await.ok()?;
        // The task can run long after its permit was granted, as when the process was paused.
        *timeout_ms -=
            u32::try_from(started_at.elapsed().as_millis()).ok().filter(|ms| *ms <= max_wait_ms)?;
        Some(permit)
    }

    /// Returns the number of `wanted` requests that a connection of `client` should send together, which is at least one.
    ///
    /// If whole pipelines waited for admission, their deadlines would pass in the queue. Pipelines therefore fill only a
    /// quarter of the node's limit, and each takes a quarter of what is left of that. Beyond it, only a client that has
    /// few requests sends several together.
    pub(super) fn concurrency(&self, client: &ClientId, wanted: usize) -> usize {
        let load = self.load.load(Ordering::Relaxed);
        let for_any_client = ((self.max_requests / 4).saturating_sub(load) / 4).max(1);
        if wanted as u64 <= for_any_client {
            return wanted;
        }
        let running: u64 = self.shards.iter().map(|pools| pools.running.used_by(client)).sum();
        let for_light_client = (self.max_requests.saturating_sub(load) / 64).saturating_sub(running);
        wanted.min(for_any_client.max(for_light_client) as usize)
    }
}

/// The attempts of a read or write whose coordinator or replicas are overloaded. They share one request timeout, so that a
/// write cannot start after a client has waited for that long.
#[derive(Clone, Copy)]
pub(super) struct Attempts {
    started_at: Instant,
    retries: u32,
    /// The timeout of the next attempt.
    pub(super) timeout_ms: u32,
}

impl Attempts {
    pub(super) fn start() -> Self {
        Self { started_at: Instant::now(), retries: 0, timeout_ms: DEFAULT_TIMEOUT_MS }
    }

    /// Waits until the next attempt is due. Returns `false` if there must be none.
    pub(super) async fn back_off(&mut self) -> bool {
        if self.retries == MAX_BUSY_RETRIES || self.timeout_ms < MIN_RUN_TIMEOUT_MS {
            return false;
        }
        self.retries += 1;
        Box::pin(tokio::time::sleep(BUSY_BACKOFF_STEP * self.retries)).await;
        let elapsed_ms = u32::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u32::MAX);
        self.timeout_ms = DEFAULT_TIMEOUT_MS.saturating_sub(elapsed_ms);
        self.timeout_ms >= MIN_RUN_TIMEOUT_MS
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use gramme_api::{ClientListKeys, ClientPut};
    use gramme_object::Key;
    use tokio::time::advance;

    use super::*;

    struct AdmittedPut {
        timeout_ms: u32,
        _permit: RequestPermit,
    }

    fn user(name: &str) -> ClientId {
        ClientId::User(name.into())
    }

    /// Waits for the admission of a put with a timeout of five seconds.
    async fn put(admission: &Admission, name: &str) -> Option<AdmittedPut> {
        let mut put = ClientPut::new(Key::new("default", "b", "k").expect("valid parts"), None);
        put.options.timeout_ms = 5_000;
        let mut request = ClientRequest::Put(Box::new(put));
        let permit = admission.admit(0, &user(name), false, &mut request).await?;
        let ClientRequest::Put(put) = request else { panic!("a put") };
        Some(AdmittedPut { timeout_ms: put.options.timeout_ms, _permit: permit })
    }

    async fn page(admission: &Admission, name: &str) -> Option<RequestPermit> {
        let page = ClientListKeys {
            bucket_type: "default".into(),
            bucket: None,
            after: None,
            limit: 1,
            timeout_ms: 5_000,
        };
        admission.admit(0, &user(name), false, &mut ClientRequest::ListKeys(page)).await
    }

    /// Admits puts until one would have to wait.
    fn fill(admission: &Admission, name: &str) -> Vec<AdmittedPut> {
        std::iter::from_fn(|| put(admission, name).now_or_never().flatten()).collect()
    }

    fn assert_idle(admission: &Admission) {
        assert_eq!(admission.load.load(Ordering::Relaxed), 0);
        assert_eq!(admission.waiting.used(), 0);
        assert_eq!(admission.shards[0].running.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_deducted_from_timeout() {
        let admission = Admission::new(1, 1, 1);
        let running = fill(&admission, "a");
        assert_eq!(running[0].timeout_ms, 5_000);
        let mut waiting = pin!(put(&admission, "a"));
        assert!(waiting.as_mut().now_or_never().is_none());
        advance(Duration::from_millis(3_900)).await;
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(running);
        assert_eq!(waiting.await.expect("a permit").timeout_ms, 1_100);
        assert_idle(&admission);
    }

    #[tokio::test(start_paused = true)]
    async fn patient_requests_use_quarter_of_limit_and_wait_for_minute() {
        let admission = Admission::new(48, 1, 1);
        let client = user("a");
        let admit = || admission.admit_patient(0, &client);
        let running = Vec::from_iter(std::iter::from_fn(|| admit().now_or_never().flatten()));
        assert_eq!(running.len(), 12);
        let started_at = Instant::now();
        assert!(admit().await.is_none());
        assert_eq!(started_at.elapsed().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_end_within_one_request_timeout() {
        // An overloaded node can reject an attempt at any time before the attempt's timeout.
        for wait_ms in [0, 100, 1_900, 3_900, 4_900] {
            let mut attempts = Attempts::start();
            loop {
                let ends_at = attempts.started_at.elapsed().as_millis() + u128::from(attempts.timeout_ms);
                assert!(ends_at <= DEFAULT_TIMEOUT_MS.into(), "{ends_at} ms with waits of {wait_ms} ms");
                tokio::time::sleep(Duration::from_millis(wait_ms.min(attempts.timeout_ms).into())).await;
                if !attempts.back_off().await {
                    break;
                }
            }
            assert_eq!(attempts.retries == MAX_BUSY_RETRIES, wait_ms == 0, "{wait_ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_request_is_rejected_even_if_its_permit_was_granted() {
        for is_granted in [false, true] {
            let admission = Admission::new(1, 1, 1);
            let mut running = fill(&admission, "a");
            let mut waiting = pin!(put(&admission, "a"));
            assert!(waiting.as_mut().now_or_never().is_none());
            if is_granted {
                running.clear();
            }
            advance(Duration::from_millis(4_100)).await;
            assert!(waiting.now_or_never().expect("the wait has ended").is_none());
            drop(running);
            assert_idle(&admission);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn busy_client_delays_neither_other_client_nor_status() {
        let admission = Admission::new(100, 1, 1);
        let _running = fill(&admission, "a");
        let mut waiting = pin!(put(&admission, "a"));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(put(&admission, "b").now_or_never().flatten().is_some());
        let client = user("a");
        let mut status = ClientRequest::Status;
        assert!(admission.admit(0, &client, false, &mut status).now_or_never().flatten().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_rejected_at_once_if_too_many_wait() {
        let admission = Admission { waiting: FairPool::new(1), ..Admission::new(1, 1, 1) };
        let running = fill(&admission, "a");
        let mut waiting = Box::pin(put(&admission, "a"));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(put(&admission, "a").now_or_never().expect("no wait").is_none());
        drop(running);
        drop(waiting);
        assert_idle(&admission);
    }

    #[tokio::test(start_paused = true)]
    async fn listings_of_one_client_do_not_starve_another() {
        let admission = Admission::new(1, 1, 1);
        let mut pages: Vec<_> =
            std::iter::from_fn(|| page(&admission, "a").now_or_never().flatten()).collect();
        assert_eq!(pages.len(), 16);
        let mut waiting = pin!(page(&admission, "a"));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(page(&admission, "b").now_or_never().flatten().is_some());
        drop(pages.pop());
        assert!(waiting.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn pipelines_of_busy_client_send_one_request_at_a_time() {
        let admission = Admission::new(4_096, 1, 1);
        assert_eq!(admission.concurrency(&user("a"), 10), 10);
        assert_eq!(admission.concurrency(&user("a"), 1_000), 256);
        let _running = fill(&admission, "a");
        assert_eq!(admission.concurrency(&user("a"), 1_000), 1);
        assert_eq!(admission.concurrency(&user("b"), 1_000), 16);
    }
}
