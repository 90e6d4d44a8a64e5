//! Reserves memory for the requests and responses of HTTP and Redis clients.
//!
//! A request waits if there is no memory for it. Two rules ensure that it does not wait for long:
//!
//! - Requests that grow, such as an `MGET`, could fill the pool while each waits for more. One request at a
//!   time may therefore *overflow*, which means that it continues outside the pool. Requests queue for that
//!   in order, so none starves.
//! - A client that sends or reads slowly holds its memory for a long time. If a request has waited for a while,
//!   such clients are disconnected (see `slow_clients`).
//!
//! A caller must drop the data for which it has no reservation before it waits, and read it again afterward.

use std::sync::Arc;
use std::time::Duration;

use gramme_admission::{FairPool, Permit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::registry::{Activity, Connections, MAX_CREDIT_US};
use super::slow_clients::{CHECK_INTERVAL, Claim, ClaimGuard, Claims, Transfer};
use crate::{ClientId, Rejection, Rejections};

/// The maximum time for which a request waits for memory.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a request waits for memory before slow clients are disconnected for it.
const EVICTION_DELAY: Duration = Duration::from_secs(2);

/// The memory for the in-flight requests and responses of all HTTP and Redis clients.
#[derive(Debug)]
pub struct ClientMemory {
    pool: Arc<FairPool<ClientId>>,
    /// The single permit to use memory outside the pool.
    overflow: Arc<Semaphore>,
    max_request_bytes: usize,
    claims: Arc<Claims>,
    connections: Arc<Connections>,
    rejections: Arc<Rejections>,
}

impl ClientMemory {
    /// Creates a pool of `pool_bytes`, whose slow clients are evicted from `connections`.
    pub fn new(
        pool_bytes: u64,
        max_value_bytes: usize,
        connections: Arc<Connections>,
        rejections: Arc<Rejections>,
    ) -> Arc<Self> {
        let pool = FairPool::new(pool_bytes);
        let overflow = Arc::new(Semaphore::new(1));
        let max_request_bytes = (pool_bytes as usize / 2).max(4 * max_value_bytes);
        Arc::new(Self { pool, overflow, max_request_bytes, claims: Arc::default(), connections, rejections })
    }

    /// Returns the memory limit in bytes for a request whose size has no other limit, such as an `MGET`.
    pub const fn max_request_bytes(&self) -> usize {
        self.max_request_bytes
    }

    /// Creates an empty reservation for `client`, whose first `untracked_bytes` are always granted.
    ///
    /// `connection` is the connection to close if the client is slow.
    pub fn reservation(
        self: &Arc<Self>,
        client: ClientId,
        connection: Option<Arc<Activity>>,
        untracked_bytes: usize,
    ) -> Reservation {
        Reservation {
            memory: Arc::clone(self),
            client,
            connection,
            untracked_bytes,
            bytes: 0,
            permit: None,
            overflow: None,
            transfer: None,
            credit_us: MAX_CREDIT_US,
            has_written: false,
        }
    }
}

/// Error returned if a request has waited too long for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out waiting for the node's memory for requests and responses; try again later")]
pub struct MemoryTimeout;

/// The memory reserved for one request or connection, released when it is dropped.
///
/// The caller must limit the size. A task must not wait for one reservation while it holds another.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<ClientMemory>,
    client: ClientId,
    connection: Option<Arc<Activity>>,
    untracked_bytes: usize,
    bytes: usize,
    permit: Option<Permit<ClientId>>,
    overflow: Option<OwnedSemaphorePermit>,
    transfer: Option<ClaimGuard>,
    /// The connection's credit at the end of the last transfer. It is reset only when the shared memory is
    /// released, so that a client cannot keep the memory by sending small requests.
    credit_us: u64,
    has_written: bool,
}

impl Reservation {
    /// Returns the number of bytes in use.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the client that is charged the next time that this reservation starts to use the pool.
    pub fn set_client(&mut self, client: ClientId) {
        self.client = client;
    }

    /// Shrinks or grows the reservation to `bytes`. Returns `false` and leaves it unchanged if there is no
    /// memory.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let tracked = self.tracked(bytes);
        if tracked == 0 {
            self.permit = None;
            self.overflow = None;
            self.transfer = None;
            self.credit_us = MAX_CREDIT_US;
        } else if self.try_resize_permit(tracked) {
            self.overflow = None;
        } else if self.overflow.is_none() {
            let Ok(overflow) = Arc::clone(&self.memory.overflow).try_acquire_owned() else {
                return false;
            };
            self.overflow = Some(overflow);
        }
        self.bytes = bytes;
        true
    }

    /// Grows the reservation by `additional` bytes, using memory from [`prepare`](Self::prepare) first. Returns
    /// `false` and leaves it unchanged if there is no memory.
    #[must_use]
    pub fn try_grow(&mut self, additional: usize) -> bool {
        let bytes = self.bytes + additional;
        if !self.covers(bytes) {
            return self.try_resize(bytes);
        }
        self.bytes = bytes;
        true
    }

    /// Shrinks or grows the reservation to `bytes`, and waits if there is no memory.
    pub async fn resize(&mut self, bytes: usize) -> Result<(), MemoryTimeout> {
        if self.try_resize(bytes) { Ok(()) } else { Box::pin(self.wait(bytes)).await }
    }

    /// Waits until a call to [`try_grow`](Self::try_grow) with `additional` bytes is certain to succeed.
    pub async fn prepare(&mut self, additional: usize) -> Result<(), MemoryTimeout> {
        let bytes = self.bytes;
        if !self.covers(bytes + additional) {
            self.resize(bytes + additional).await?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Reverts a call to [`try_grow`](Self::try_grow), but keeps the memory as [`prepare`](Self::prepare) does.
    pub const fn undo_grow(&mut self, additional: usize) {
        self.bytes -= additional;
    }

    /// Releases the memory from [`prepare`](Self::prepare) that has not been used.
    pub fn shrink_to_fit(&mut self) {
        // The memory in use is already reserved, so this cannot fail.
        let _ = self.try_resize(self.bytes);
    }

    /// Records that the memory cannot be released until the client has sent or received more data. If the
    /// client is slow while other requests wait for memory, its connection is closed.
    ///
    /// Does nothing if the reservation does not use shared memory.
    pub fn begin_transfer(&mut self) {
        self.end_transfer();
        let bytes = self.tracked(self.bytes);
        let Some(connection) = self.connection.clone().filter(|_| bytes > 0) else { return };
        connection.set_credit_us(self.credit_us);
        let overflow_bytes = bytes.saturating_sub(self.pooled());
        let transfer = Some(Transfer { connection, overflow_bytes, has_written: self.has_written });
        self.transfer =
            Some(self.memory.claims.insert(Claim { client: self.client.clone(), bytes, transfer }));
    }

    /// Records that the node no longer waits for the client.
    pub fn end_transfer(&mut self) {
        if let (Some(_), Some(connection)) = (self.transfer.take(), &self.connection) {
            self.credit_us = connection.credit_us();
        }
    }

    /// Sets whether the following transfers include the reply to a write that may be stored. Such a connection is
    /// closed last, and only if its client has stopped reading.
    pub fn set_has_written(&mut self, has_written: bool) {
        self.has_written = has_written;
        if has_written && let Some(connection) = &self.connection {
            // The time that the write took is not a stall.
            connection.record_io(0);
        }
    }

    fn pooled(&self) -> u64 {
        self.permit.as_ref().map_or(0, Permit::amount)
    }

    /// Returns `true` if the reservation can grow to `bytes` without more shared memory.
    fn covers(&self, bytes: usize) -> bool {
        self.overflow.is_some() || self.tracked(bytes) <= self.pooled()
    }

    const fn tracked(&self, bytes: usize) -> u64 {
        bytes.saturating_sub(self.untracked_bytes) as u64
    }

    fn try_resize_permit(&mut self, amount: u64) -> bool {
        if let Some(permit) = &mut self.permit {
            return permit.resize(amount);
        }
        self.permit = self.memory.pool.try_acquire(self.client.clone(), amount);
        self.permit.is_some()
    }

    async fn wait(&mut self, bytes: usize) -> Result<(), MemoryTimeout> {
        // The client is not the cause of this delay.
        self.end_transfer();
        let tracked = self.tracked(bytes);
        let missing = tracked.saturating_sub(self.pooled());
        let memory = &self.memory;
        let client = &self.client;
        let permit = &mut self.permit;
        let from_pool = async move {
            if let Some(held) = permit.as_mut() {
                held.grow(missing).await;
            } else {
                *permit = Some(memory.pool.acquire(client.clone(), tracked).await);
            }
        };
        let evict_slow = async {
            tokio::time::sleep(EVICTION_DELAY).await;
            let _claim =
                memory.claims.insert(Claim { client: client.clone(), bytes: missing, transfer: None });
            loop {
                for connection in memory.claims.select_evictions(&memory.pool) {
                    memory.connections.evict_slow(&connection);
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let overflow = tokio::select! {
            biased;
            () = from_pool => None,
            Ok(overflow) = Arc::clone(&memory.overflow).acquire_owned() => Some(overflow),
            _ = tokio::time::timeout(WAIT_TIMEOUT, evict_slow) => {
                memory.rejections.record(Rejection::Memory, client);
                return Err(MemoryTimeout);
            }
        };
        self.overflow = overflow;
        self.bytes = bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::future::join_all;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::Interface;

    fn memory() -> Arc<ClientMemory> {
        let rejections = Arc::new(Rejections::default());
        let connections = Connections::new(1_000, Arc::default(), Arc::clone(&rejections));
        ClientMemory::new(1_000, 1, connections, rejections)
    }

    fn user() -> ClientId {
        ClientId::User("app".into())
    }

    /// Holds `bytes` until the connection is evicted, and transfers `rate` bytes per second in small requests.
    fn hold(
        memory: &Arc<ClientMemory>,
        client: ClientId,
        bytes: usize,
        rate: usize,
        has_written: bool,
    ) -> JoinHandle<()> {
        let connection = memory.connections.admit(Ipv4Addr::LOCALHOST.into(), Interface::Redis);
        let mut reservation = memory.reservation(client, Some(Arc::clone(connection.activity())), 0);
        assert!(reservation.try_resize(bytes));
        reservation.set_has_written(has_written);
        tokio::spawn(async move {
            loop {
                reservation.begin_transfer();
                if tokio::time::timeout(Duration::from_secs(1), connection.evicted()).await.is_ok() {
                    return;
                }
                if rate > 0 {
                    connection.activity().record_io(rate);
                }
                reservation.end_transfer();
            }
        })
    }

    /// Waits for `bytes`, and returns whether they were granted and which of the `holders` were evicted.
    async fn contend<const N: usize>(
        memory: &Arc<ClientMemory>,
        client: ClientId,
        bytes: usize,
        holders: &[JoinHandle<()>; N],
    ) -> (bool, [bool; N]) {
        let is_granted = memory.reservation(client, None, 0).resize(bytes).await.is_ok();
        tokio::time::sleep(CHECK_INTERVAL).await;
        (is_granted, holders.each_ref().map(JoinHandle::is_finished))
    }

    #[tokio::test(start_paused = true)]
    async fn steady_transfers_are_not_evicted() {
        let memory = memory();
        let holders = [hold(&memory, user(), 750, 20_000, false), hold(&memory, user(), 500, 100, true)];
        assert_eq!(contend(&memory, user(), 100, &holders).await, (false, [false, false]));
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_do_not_keep_memory() {
        let memory = memory();
        let holders = [hold(&memory, user(), 750, 20, false), hold(&memory, user(), 500, 20_000, false)];
        assert_eq!(contend(&memory, user(), 100, &holders).await, (true, [true, false]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_needed_memory_is_freed_and_replies_to_writes_go_last() {
        let memory = memory();
        let holders = [(0, true), (20, false), (0, false), (20_000, false)]
            .map(|(rate, has_written)| hold(&memory, user(), 250, rate, has_written));
        tokio::time::sleep(WAIT_TIMEOUT).await;
        assert!(!memory.reservation(user(), None, 0).try_resize(100));
        assert_eq!(contend(&memory, user(), 100, &holders).await, (true, [false, false, true, false]));
        assert_eq!(contend(&memory, user(), 700, &holders).await, (true, [true, true, true, false]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_clients_that_hold_more_are_evicted_for_another() {
        let memory = memory();
        let [small, new] = ["small", "new"].map(|name| ClientId::User(name.into()));
        let holders = [
            hold(&memory, user(), 750, 20_000, false),
            hold(&memory, user(), 500, 20_000, false),
            hold(&memory, small, 50, 0, false),
        ];
        assert_eq!(contend(&memory, user(), 10, &holders).await, (false, [false; 3]));
        assert_eq!(contend(&memory, new, 60, &holders).await, (true, [false, false, true]));
    }

    #[tokio::test(start_paused = true)]
    async fn time_between_transfers_uses_no_credit() {
        let memory = memory();
        let connection = memory.connections.admit(Ipv4Addr::LOCALHOST.into(), Interface::Redis);
        let mut reservation = memory.reservation(user(), Some(Arc::clone(connection.activity())), 0);
        assert!(reservation.try_resize(100));
        reservation.begin_transfer();
        reservation.end_transfer();
        tokio::time::sleep(WAIT_TIMEOUT).await;
        reservation.begin_transfer();
        assert_eq!(connection.activity().credit_us(), MAX_CREDIT_US);
    }

    #[tokio::test(start_paused = true)]
    async fn growing_requests_do_not_deadlock() {
        let memory = memory();
        let requests = (0..20).map(|_| {
            let mut reservation = memory.reservation(user(), None, 0);
            async move {
                for step in 1..=50 {
                    reservation.resize(10 * step).await.expect("one request can always continue");
                    tokio::task::yield_now().await;
                }
            }
        });
        join_all(requests).await;
    }

    #[tokio::test(start_paused = true)]
    async fn slow_readers_are_evicted_only_for_waiting_requests() {
        let memory = memory();
        for _ in 0..700 {
            let connection = memory.connections.admit(Ipv4Addr::LOCALHOST.into(), Interface::Redis);
            let mut reservation = memory.reservation(user(), Some(Arc::clone(connection.activity())), 0);
            tokio::spawn(async move {
                reservation.resize(5).await.expect("earlier readers are evicted");
                reservation.begin_transfer();
                connection.evicted().await;
            });
        }
        tokio::time::sleep(2 * WAIT_TIMEOUT).await;
        assert!(memory.rejections.count(Rejection::SlowClient) < 700);
        assert_eq!(memory.reservation(user(), None, 0).resize(700).await, Ok(()));
        assert_eq!(memory.rejections.count(Rejection::Memory), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_memory_is_bounded() {
        let memory = memory();
        let [mut pooled, mut overflowing, mut late] = [(); 3].map(|()| memory.reservation(user(), None, 10));
        assert!(pooled.try_resize(760) && overflowing.try_resize(500) && late.try_resize(10));
        assert_eq!(late.resize(11).await, Err(MemoryTimeout));
        assert_eq!(memory.rejections.count(Rejection::Memory), 1);
    }
}
