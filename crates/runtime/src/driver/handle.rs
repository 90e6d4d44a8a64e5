//! Speaking to a driver from other threads.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gramme_admission::Room;
use gramme_api::{ClientRequest, Response};
use gramme_replica::Replica;
use gramme_wire::client::RingReply;
use tokio::sync::mpsc;

use super::disk::Commits;
use super::request_queue::{self, Ask};
use super::peer_snapshot::View;
use crate::access::Users;
use crate::history::History;
use crate::metrics::Metrics;

/// Whoever takes memory or places: a user if one is known, otherwise an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    Address(IpAddr),
    User(Arc<str>),
}

/// State that the driver shares with other threads.
pub struct Shared {
    pub ring: RingReply,
    pub metrics: Metrics,
    pub max_value_bytes: usize,
    /// Whether the node goes on though its cluster has given it up.
    pub is_apart: bool,
    pub stopping: AtomicBool,
    pub http_connections: Arc<AtomicU64>,
    /// Memory for the bodies and answers of HTTP.
    pub room: Arc<Room<Holder>>,
    /// How many listings there may be at the same time.
    pub listings: Arc<Room<Holder>>,
    /// In seconds since 1970.
    pub certificate_expires: AtomicU64,
    /// When the thread that serves HTTP has last come round.
    serving_at: Mutex<std::time::Instant>,
    pub(super) commits: Arc<Commits>,
    view: Mutex<Arc<View>>,
    /// How often it was replaced.
    views: AtomicU64,
    figures: Mutex<Figures>,
    /// When the driver last reported that it is ready.
    ready_at: Mutex<Option<std::time::Instant>>,
    conflict: Mutex<Option<(std::time::Instant, String)>>,
    pub history: History,
    /// `None` until this node has heard of them.
    users: Mutex<Option<Arc<Users>>>,
}

/// The driver's counters, as last published.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    pub replica: gramme_api::Stats,
    pub storage: gramme_storage::Stats,
}

impl Shared {
    pub(super) fn new(ring: RingReply, max_value_bytes: usize, room: u64, is_apart: bool) -> Self {
        let layout = Arc::new(ring.layout.clone());
        let view = View { layout, nodes: BTreeMap::new(), addresses: ring.addresses.clone() };
        Self {
            ring,
            metrics: Metrics::default(),
            max_value_bytes,
            is_apart,
            stopping: AtomicBool::new(false),
            http_connections: Arc::default(),
            room: Room::new(room),
            listings: Room::new(LISTINGS),
            certificate_expires: AtomicU64::new(0),
            serving_at: Mutex::new(std::time::Instant::now()),
            commits: Arc::default(),
            view: Mutex::new(Arc::new(view)),
            views: AtomicU64::new(0),
            figures: Mutex::default(),
            ready_at: Mutex::default(),
            conflict: Mutex::default(),
            history: History::default(),
            users: Mutex::default(),
        }
    }

    pub(super) fn publish(&self, replica: gramme_api::Stats, storage: gramme_storage::Stats, is_ready: bool) {
        *self.figures.lock().unwrap_or_else(PoisonError::into_inner) = Figures { replica, storage };
        let at = is_ready.then(std::time::Instant::now);
        *self.ready_at.lock().unwrap_or_else(PoisonError::into_inner) = at;
    }

    pub fn figures(&self) -> Figures {
        *self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether all copies of this node count, and every key has a quorum of owners that can be reached and count. A driver that
    /// hangs stops reporting, and is then not ready.
    pub fn is_ready(&self) -> bool {
        let at = *self.ready_at.lock().unwrap_or_else(PoisonError::into_inner);
        at.is_some_and(|at| at.elapsed() < STALE) && !self.stopping.load(Ordering::Acquire)
    }

    /// The present links to other nodes.
    pub(super) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// How many members the cluster has.
    pub fn members(&self) -> usize {
        self.view().layout.members().len()
    }

    /// Replaces a view if it is outdated. `seen` counts the views.
    pub(super) fn refresh(&self, seen: &mut u64, view: &mut Arc<View>) {
        let views = self.views.load(Ordering::Acquire);
        if std::mem::replace(seen, views) != views {
            *view = self.view();
        }
    }

    pub(super) fn set_view(&self, view: Arc<View>) {
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = view;
        self.views.fetch_add(1, Ordering::Release);
    }

    pub fn note_serving(&self) {
        *self.serving_at.lock().unwrap_or_else(PoisonError::into_inner) = std::time::Instant::now();
    }

    /// Whether clients get no answers over HTTP: its thread is stuck.
    pub(super) fn is_mute(&self) -> bool {
        self.serving_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed() > MUTE
    }

    pub(super) fn set_users(&self, users: Users) {
        *self.users.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(users));
    }

    /// Who may use the cluster, if this node has heard of it.
    pub fn users(&self) -> Option<Arc<Users>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records that two processes or clusters with the same identity were seen.
    pub(super) fn note_conflict(&self, what: String) {
        let now = std::time::Instant::now();
        *self.conflict.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, what));
    }

    /// The recorded conflict, if it is recent.
    pub fn conflict(&self) -> Option<String> {
        let conflict = self.conflict.lock().unwrap_or_else(PoisonError::into_inner);
        conflict.as_ref().filter(|(at, _)| at.elapsed() < CONFLICT).map(|(_, what)| what.clone())
    }
}

/// How many listings there may be at the same time: each reads all data.
const LISTINGS: u64 = 16;
/// How long a driver's report of being ready is valid. The driver repeats it several times a second.
const STALE: Duration = Duration::from_secs(3);
/// How long the threads that serve HTTP may be busy with something else. They come round every two seconds.
const MUTE: Duration = Duration::from_secs(10);
/// How long the status shows a conflict after it was last seen. The second process retries every few seconds.
const CONFLICT: Duration = Duration::from_secs(15);

/// The lanes' queues of requests.
#[derive(Clone)]
pub(super) struct Asks {
    pub(super) replica: Arc<Replica>,
    pub(super) lanes: Arc<[mpsc::Sender<Ask>]>,
}

/// Sends requests to a driver. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    asks: Asks,
    pub shared: Arc<Shared>,
    /// On whose behalf it is used.
    pub holder: Holder,
}

impl Handle {
    pub(super) fn new(asks: Asks, shared: Arc<Shared>) -> Self {
        Self { asks, shared, holder: Holder::Address(Ipv4Addr::LOCALHOST.into()) }
    }

    /// The same on behalf of somebody else.
    pub fn held_by(&self, holder: Holder) -> Self {
        Self { holder, ..self.clone() }
    }

    /// Sends a request to the replica. Returns `None` if the node is shutting down.
    pub async fn ask(&self, request: ClientRequest) -> Option<Response> {
        request_queue::ask(&self.asks.lanes[self.asks.replica.lane_of(&request)], request).await
    }
}
