//! Decides when clients should leave a node.
//!
//! No client library leaves a node because of an error reply, but all of them leave one that refuses connections. A node
//! that cannot serve any database, or is about to be removed, therefore closes its Redis port. Some libraries also wait for a Sentinel to name a new
//! master, so the other nodes announce the failure (see [`sentinel`](crate::sentinel)).

use std::sync::Arc;
use std::time::Duration;

use gramme_runtime::node_info::{ClientRoute, ClientRoutes};

/// The interval at which [`Monitor::poll`] is called.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between attempts to open the port while another process has it.
pub(crate) const REBIND_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive polls without usable routes after which the port closes.
const CLOSE_POLLS: u32 = 8;
/// The number of polls after which an announcement is repeated.
///
/// A node that is being isolated loses its peers one by one, and names itself as the master until the last is lost. The
/// repetition comes after that, so that a client that follows the latest announcement ends at a healthy node.
const REPEAT_POLLS: u32 = 12;

/// The recent history of a node's routes.
#[derive(Default)]
pub(crate) struct Monitor {
    /// The last usable routes.
    routes: Option<Arc<ClientRoutes>>,
    unusable_polls: u32,
    repetition: Option<Delayed>,
    /// The members that have disappeared across a lossy network. They are announced unless they return in time.
    absences: Vec<Delayed>,
}

/// An announcement that is due later.
struct Delayed {
    failed: ClientRoute,
    remaining_polls: u32,
}

impl Delayed {
    fn new(failed: &ClientRoute) -> Self {
        Self { failed: failed.clone(), remaining_polls: REPEAT_POLLS }
    }

    /// Counts one poll. Returns `true` if the announcement is due.
    const fn count_down(&mut self) -> bool {
        self.remaining_polls -= 1;
        self.remaining_polls == 0
    }
}

impl Monitor {
    /// Takes the current routes, or `None` if this node cannot serve. Returns the member whose failure to announce.
    pub(crate) fn poll(&mut self, routes: Option<Arc<ClientRoutes>>) -> Option<ClientRoute> {
        let Some(routes) = routes else {
            self.unusable_polls = self.unusable_polls.saturating_add(1);
            return None;
        };
        self.unusable_polls = 0;
        let before = self.routes.replace(Arc::clone(&routes))?;
        let find = |node| routes.others.iter().find(|new| new.node == node);
        // A client with one Sentinel connection listens at its master.
        let mut failed = (before.local.is_healthy && !routes.local.is_healthy).then_some(&before.local);
        for old in &before.others {
            if find(old.node).is_some_and(|new| new.is_healthy || !old.is_healthy) {
                continue;
            }
            // Across a lossy network, members come and go all the time.
            if routes.is_only_lossy_member() || before.lossy_peers.contains(&old.node) {
                self.absences.push(Delayed::new(old));
            } else {
                failed.get_or_insert(old);
            }
        }
        self.absences.retain(|absence| find(absence.failed.node).is_none());
        if let Some(failed) = failed {
            self.repetition = Some(Delayed::new(failed));
            return Some(failed.clone());
        }
        let absent = self.absences.extract_if(.., Delayed::count_down).last();
        self.repetition.take_if(Delayed::count_down).or(absent).map(|delayed| delayed.failed)
    }

    pub(crate) fn should_be_open(&self) -> bool {
        self.unusable_polls < CLOSE_POLLS && !self.is_departing()
    }

    pub(crate) fn is_departing(&self) -> bool {
        self.routes.as_ref().is_some_and(|routes| routes.is_departing)
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::NodeId;

    use super::*;

    /// Polls with a peer that is healthy, unhealthy or unreachable. Returns `true` if its failure is announced.
    fn announces(monitor: &mut Monitor, is_peer_healthy: Option<bool>) -> bool {
        let route =
            |id, is_healthy| ClientRoute { node: NodeId(id), is_healthy, metadata: bytes::Bytes::new() };
        let others = is_peer_healthy.map(|is_healthy| route(2, is_healthy)).into_iter().collect();
        monitor
            .poll(Some(Arc::new(ClientRoutes {
                degradation: None,
                lossy_peers: Vec::new(),
                remote: Vec::new(),
                forbids_copies: false,
                has_started_alone: false,
                received_until_ms: u64::MAX,
                is_connected: true,
                can_serve: true,
                is_departing: false,
                local: route(1, true),
                others,
            })))
            .is_some()
    }

    #[test]
    fn failure_is_announced_twice() {
        let mut monitor = Monitor::default();
        assert!(!announces(&mut monitor, Some(true)));
        for state in [Some(false), None] {
            let polls: Vec<u32> = (0..3 * REPEAT_POLLS).filter(|_| announces(&mut monitor, state)).collect();
            assert_eq!(polls, [0, REPEAT_POLLS], "{state:?}");
        }
        assert!(!announces(&mut monitor, Some(true)));
    }

    #[test]
    fn own_degradation_is_announced() {
        let mut monitor = Monitor::default();
        announces(&mut monitor, Some(true));
        let mut routes = monitor.routes.as_deref().cloned().expect("routes");
        routes.local.is_healthy = false;
        assert_eq!(monitor.poll(Some(Arc::new(routes))).map(|failed| failed.node), Some(NodeId(1)));
    }

    #[test]
    fn only_long_absence_of_lossy_peer_is_announced() {
        let mut monitor = Monitor::default();
        announces(&mut monitor, Some(false));
        let mut routes = monitor.routes.as_deref().cloned().expect("routes");
        routes.lossy_peers.push(NodeId(2));
        for (polls, expected) in [(REPEAT_POLLS - 1, 0), (REPEAT_POLLS - 1, 0), (3 * REPEAT_POLLS, 1)] {
            assert!(monitor.poll(Some(Arc::new(routes.clone()))).is_none());
            assert_eq!((0..polls).filter(|_| announces(&mut monitor, None)).count(), expected);
        }
    }

    #[test]
    fn short_interruption_leaves_port_open() {
        let mut monitor = Monitor::default();
        for polls in [CLOSE_POLLS - 1, CLOSE_POLLS, CLOSE_POLLS - 1] {
            assert!((0..polls).all(|_| monitor.poll(None).is_none()));
            assert_eq!(monitor.should_be_open(), polls < CLOSE_POLLS);
            announces(&mut monitor, Some(true));
            assert!(monitor.should_be_open());
        }
    }
}
