//! Waits at startup for a previous process to release the store and ports, so that a node can restart
//! immediately after a crash.
//!
//! A killed process does not disappear instantly. Its threads exit one by one, and its files and ports are
//! released after the last one. If a supervisor restarts the node before that, the store is locked or a port
//! is in use, and the new process would exit. Startup therefore waits a few seconds for their release, and
//! fails only after that timeout.

use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_config::config::Config;
use gramme_connections::sockets::cannot_listen;
use gramme_storage::raw::Store;

/// The time for which startup waits for a previous process to exit. A large process takes seconds to free its
/// memory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until no other process uses the node's store and ports.
///
/// # Errors
/// Returns an error if the store or a port is still in use after the timeout, or if the store does not exist.
pub(crate) fn wait_for_previous_process(config: &Config) -> anyhow::Result<()> {
    // Check the store first. If the node is already running, "the store is in use" is more informative than a
    // port conflict.
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    retry_while_in_use(deadline, || Ok(Store::check_unused(&config.data_dir)?))?;
    let quic = || {
        UdpSocket::bind(config.quic_addr)
            .map(drop)
            .with_context(|| cannot_listen("quic_addr", config.quic_addr))
    };
    retry_while_in_use(deadline, quic)?;
    let http = || {
        TcpListener::bind(config.http_addr)
            .map(drop)
            .with_context(|| cannot_listen("http_addr", config.http_addr))
    };
    retry_while_in_use(deadline, http)
}

/// Retries a startup `attempt` until `deadline` while it fails because the store or a port is in use. Other
/// errors are returned immediately.
fn retry_while_in_use(
    deadline: Instant,
    mut attempt: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut has_warned = false;
    loop {
        let Err(error) = attempt() else { return Ok(()) };
        if !is_in_use(&error) || Instant::now() >= deadline {
            return Err(error);
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("{error:#}; waiting for the other process to exit");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_in_use(error: &anyhow::Error) -> bool {
    let is_locked = matches!(error.downcast_ref(), Some(gramme_storage::raw::OpenError::Locked(_)));
    let io = error.downcast_ref::<std::io::Error>();
    is_locked || io.is_some_and(|io| io.kind() == std::io::ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::path::Path;

    use gramme_storage::raw::{EngineKind, Hooks, Options};

    use super::*;

    fn far_deadline() -> Instant {
        Instant::now() + Duration::from_secs(3_600)
    }

    fn open(path: &Path) -> Store {
        let options = || Options::new(EngineKind::Memory, 4);
        Store::create(path, [1; 16], &options()).unwrap();
        Store::open(path, options(), Hooks::on_commit(|_| {})).unwrap().store
    }

    #[test]
    fn startup_waits_for_store_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let held = RefCell::new(Some(open(&path)));
        let attempts = Cell::new(0);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            if attempts.get() == 3 {
                held.take().unwrap().close();
            }
            Ok(Store::check_unused(&path)?)
        };
        retry_while_in_use(far_deadline(), attempt).unwrap();
        assert_eq!(attempts.get(), 3);
    }

    #[test]
    fn startup_waits_for_port() {
        let held = RefCell::new(Some(TcpListener::bind("127.0.0.1:0").unwrap()));
        let address = held.borrow().as_ref().unwrap().local_addr().unwrap();
        let attempts = Cell::new(0);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            if attempts.get() == 3 {
                held.take();
            }
            TcpListener::bind(address).map(drop).with_context(|| cannot_listen("http_addr", address))
        };
        retry_while_in_use(far_deadline(), attempt).unwrap();
        assert_eq!(attempts.get(), 3);
    }

    #[test]
    fn startup_fails_if_store_stays_locked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let store = open(&path);
        let error = retry_while_in_use(Instant::now(), || Ok(Store::check_unused(&path)?)).unwrap_err();
        assert!(error.to_string().contains("in use by another process"), "{error}");
        store.close();
    }

    #[test]
    fn startup_does_not_retry_permanent_errors() {
        let directory = tempfile::tempdir().unwrap();
        let error =
            retry_while_in_use(far_deadline(), || Ok(Store::check_unused(&directory.path().join("none"))?))
                .unwrap_err();
        assert!(error.to_string().contains("holds no store"), "{error}");
    }
}
