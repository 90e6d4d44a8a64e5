//! Starts one node, connects its interfaces, and stops it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gramme_admin::local_admin::{LocalAdminAuth, local_admin_key};
use gramme_api::ClientRequest;
use gramme_config::bootstrap::{
    LOST_DISK_MARKER, has_unknown_files, make_empty_directory_private, storage_options, wait_for_node_files,
};
use gramme_config::certificates::{self, CertRenewer};
use gramme_config::config::{AUDIT_TARGET, Config};
use gramme_config::exit::{REJECTED, USAGE, exit_error};
use gramme_config::files::{create_private_dir, write_private};
use gramme_config::joining::client;
use gramme_config::network_partition::{DEV_PARENT_ENV, NetworkPartition};
use gramme_config::ring_file::RingFile;
use gramme_connections::registry::raise_fd_limit;
use gramme_connections::sockets;
use gramme_runtime::driver::{self, ExitReason, StopStage};
use gramme_runtime::join_server;
use gramme_runtime::metrics::Rejection;
use gramme_runtime::node_info::NodeInfo;
use gramme_storage::raw::{Fault, OpenError, Store};
use gramme_transport::CertificateAuthority;
use gramme_transport::raw::{Endpoint, TlsServer};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinError, JoinSet};

const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which the node records its statistics and checks its threads.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the node checks for changed certificate files and expired secrets.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which a node waits for a signal that arrived while the handover blocked its thread.
const SIGNAL_DELIVERY_TIMEOUT: Duration = Duration::from_millis(50);

/// Options that apply to one start of a node and are not part of its configuration.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    /// Whether the node starts with an empty store that replaces a lost one.
    pub lost_disk: bool,
    /// The addresses that a simulated network partition separates from the node. `None` outside of test clusters.
    pub blocked: Option<watch::Receiver<Vec<SocketAddr>>>,
}

/// A command to a running node: shut down or reload its certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// Shuts the server down cleanly, and logs the given reason.
    Stop(&'static str),
    /// Reloads the certificates from their files.
    ReloadCertificates,
}

/// A node with an open store and running worker threads.
pub struct Server {
    config: Config,
    renewer: CertRenewer,
    driver: driver::Driver,
    redis: Arc<gramme_redis::Server>,
    dev_parent: Option<DevParent>,
}

impl Server {
    /// Opens the store and starts the worker threads. Blocks while the node waits for a join token.
    ///
    /// # Errors
    /// Fails if the node belongs to no cluster, its store cannot be opened, or a port is in use.
    pub fn open(mut config: Config, options: StartOptions) -> anyhow::Result<Self> {
        // Round down to a power of two as the replica does, so that the log shows the actual count.
        config.worker_threads = 1 << config.worker_threads.ilog2();
        if let Some(token) = config.join_token_file.as_ref().filter(|_| !client::belongs_to_cluster(&config))
        {
            wait_for_cluster(&config, token)?;
        }
        if !config.ring_file.exists() {
            let ring = config.ring_file.display();
            let message = match Store::exists(&config.data_dir) {
                true => format!("this node has data, but {ring} is missing; restore that file from a copy"),
                false => format!(
                    "this node belongs to no cluster ({ring} does not exist); create a cluster with \
                     `gramme init`, or join one with `gramme join`"
                ),
            };
            return Err(exit_error(REJECTED, message));
        }
        wait_for_node_files(&config);
        // Refuse the files of a newer version before a store is created or a certificate is renewed.
        RingFile::read(&config.ring_file)?;
        Store::check_version(&config.data_dir, gramme_config::supported_version())?;
        // In a container, no operator can pass `--lost-disk`, and a crash during the join may have left no
        // store.
        if options.lost_disk || config.join_token_file.is_some() && !Store::exists(&config.data_dir) {
            create_empty_store(&config)?;
        }
        raise_fd_limit();
        let renewer = CertRenewer::new(&config);
        let dev_parent = DevParent::from_env(config.quic_addr);
        let blocked =
            options.blocked.or_else(|| dev_parent.as_ref().map(|parent| parent.blocked.subscribe()));
        let driver = driver::start(&config, blocked).map_err(|error| add_recovery_hint(error, &config))?;
        // A node coordinates the scripts of other nodes' clients even if it has no Redis port.
        let redis = gramme_redis::Server::start(driver.handle.clone(), &config);
        Ok(Self { config, renewer, driver, redis, dev_parent })
    }

    /// Returns a handle that sends requests to this node.
    pub(crate) fn handle(&self) -> driver::Handle {
        self.driver.handle.clone()
    }

    /// Serves a node's clients until a stop command arrives, the control channel closes or the node's event
    /// loop exits, and then shuts down. Calls `on_ready` once all ports accept requests.
    ///
    /// # Errors
    /// Fails if a port cannot be bound, or if the node cannot continue or stop in time. See [`is_reopen_request`].
    pub async fn serve(
        self,
        mut controls: mpsc::Receiver<Control>,
        on_ready: impl FnOnce(),
    ) -> anyhow::Result<()> {
        let Self { ref config, renewer, mut driver, redis, dev_parent } = self;
        let tls = (config.http_tls || config.redis_tls)
            .then(|| certificates::https_server(config))
            .transpose()?
            .map(Arc::new);
        let stop = watch::Sender::new(());
        let serving = match listen(config, &driver, &redis, tls.as_ref(), &stop) {
            Ok(serving) => serving,
            Err(error) => return driver.stop(Instant::now()).and(Err(error)),
        };
        check_redis_address(config, tls.as_ref());
        let (join_tx, join_rx) = mpsc::channel(join_server::QUEUE_CAPACITY);
        driver.accept_joins(join_tx)?;
        tokio::spawn(join_server::serve(join_rx, driver.handle.clone(), config.clone()));
        let expires = NodeInfo::from_config(config).first_cert_expiry();
        driver.handle.shared.cert_expires_at.store(expires, Ordering::Relaxed);
        let [mut poll_timer, mut credential_timer] =
            [POLL_INTERVAL, CREDENTIAL_CHECK_INTERVAL].map(gramme_runtime::clock::interval);
        let orphaned = watch_dev_parent(dev_parent, config.quic_addr);
        tokio::pin!(orphaned);
        let watcher = CertWatcher {
            config: config.clone(),
            renewer,
            endpoint: driver.endpoint.clone(),
            handle: driver.handle.clone(),
            https: tls,
        };
        let reload = Arc::new(Notify::new());
        let mut watcher = tokio::spawn(watcher.run(Arc::clone(&reload)));
        on_ready();
        let is_stop_requested = loop {
            tokio::select! {
                control = controls.recv() => match control.unwrap_or(Control::Stop("the server's owner was dropped")) {
                    Control::Stop(reason) => tracing::info!("{reason}; shutting down"),
                    Control::ReloadCertificates => {
                        reload.notify_one();
                        continue;
                    }
                },
                _ = poll_timer.tick() => {
                    poll_driver(&driver);
                    continue;
                }
                _ = credential_timer.tick() => {
                    driver.handle.shared.close_revoked_connections();
                    continue;
                }
                () = &mut orphaned => tracing::warn!("gramme dev has exited; shutting down"),
                // Without renewals, the node would fail only when its certificate expires.
                Ok(Err(error)) = &mut watcher => {
                    drop(stop);
                    stop_driver(driver, serving, true, controls).await?;
                    anyhow::bail!("cannot renew or reload certificates: {error}. Start the node again");
                }
                // In these two cases, stopping the driver returns the cause.
                () = driver.handle.shared.reopen_due.notified() => {
                    tracing::warn!("the store needs a repair; shutting down");
                    break false;
                }
                _ = &mut driver.exited => break false,
            }
            break true;
        };
        watcher.abort();
        drop(stop);
        stop_driver(driver, serving, is_stop_requested, controls).await
    }
}

/// Records the driver's statistics, and checks that it is responsive.
fn poll_driver(driver: &driver::Driver) {
    let shared = Arc::clone(&driver.handle.shared);
    shared.history.record(Instant::now(), &shared.stats().replica);
    let rejected = driver.endpoint.take_rejected_clients();
    shared.rejections.record_many(Rejection::MaxConnections, rejected, &"native");
    // This thread only accepts connections, so check that the worker threads are responsive too.
    let runtimes = Arc::clone(&driver.runtimes);
    tokio::spawn(async move {
        runtimes.ping_all().await;
        shared.mark_serving();
    });
}

/// Waits for the client ports to drain, and stops the driver. A stop command takes precedence over a reopen request,
/// even if it arrives during the handover.
async fn stop_driver(
    driver: driver::Driver,
    mut serving: JoinSet<()>,
    is_stop_requested: bool,
    mut controls: mpsc::Receiver<Control>,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    // Requests in progress still need the driver. Each port limits its wait for them.
    while serving.join_next().await.is_some() {}
    let Err(error) = driver.stop(started_at) else {
        tracing::info!("stopped; all data is on disk");
        return Ok(());
    };
    let stop_command = async { while let Some(Control::ReloadCertificates) = controls.recv().await {} };
    if is_reopen_request(&error)
        && (is_stop_requested || tokio::time::timeout(SIGNAL_DELIVERY_TIMEOUT, stop_command).await.is_ok())
    {
        tracing::warn!("stopped; the store still needs a repair, which resumes after the next start");
        return Ok(());
    }
    Err(error)
}

/// Returns `true` if an error shows that the node stopped because its store must be reopened for repair,
/// which requires a new process.
#[must_use]
pub fn is_reopen_request(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(
            ExitReason::ReopenStore(_)
                | ExitReason::DiscardUnreadable(_)
                | ExitReason::StopTimedOut(StopStage::RepairCheckpoint)
        )
    )
}

/// Returns the files whose unreadable blocks the new process of a [reopen request](is_reopen_request) may discard.
#[must_use]
pub fn files_to_discard(error: &anyhow::Error) -> &[PathBuf] {
    match error.downcast_ref() {
        Some(ExitReason::DiscardUnreadable(files)) => files,
        _ => &[],
    }
}

/// Blocks until the node belongs to a cluster, and responds to health checks in the meantime.
fn wait_for_cluster(config: &Config, token: &Path) -> anyhow::Result<()> {
    let tls = config.http_tls.then(|| temporary_tls(config)).transpose()?.map(Arc::new);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let listener = sockets::bind("http_addr", config.http_addr)?;
        let config = config.clone();
        let token = token.to_owned();
        let joining = tokio::task::spawn_blocking(move || client::wait_for_cluster(&config, &token));
        tokio::select! {
            joined = joining => joined?,
            never = gramme_http::serve_while_waiting(listener, tls) => match never {},
        }
    })
}

/// Creates a TLS server for a node that has no certificate yet, with one from a throwaway CA.
///
/// Clients cannot verify that certificate, but the probes of orchestrators do not try to.
fn temporary_tls(config: &Config) -> anyhow::Result<TlsServer> {
    let issued = CertificateAuthority::create("waiting")?.issue_node(&certificates::own_hosts(config))?;
    Ok(TlsServer::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes())?)
}

/// Creates an empty store to replace a lost data directory, with a marker that makes the node recover its
/// data from other nodes.
///
/// The other nodes track which data this node had, so it is not quorum-eligible until it has recovered all of
/// that data.
fn create_empty_store(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.display();
    // If only the store's identity file is corrupt, the remaining files may be the last copy of the data.
    if has_unknown_files(&config.data_dir)? {
        let message = format!(
            "{path} is not empty; if you do not need its files, move them elsewhere and run this command again"
        );
        return Err(exit_error(USAGE, message));
    }
    if !Store::exists(&config.data_dir) {
        // Write the marker first: without it, the store looks like that of a new node, which can serve
        // immediately.
        create_private_dir(&config.data_dir)?;
        make_empty_directory_private(&config.data_dir)?;
        write_private(
            &config.data_dir.join(LOST_DISK_MARKER),
            b"This directory replaces a data directory that was lost.\n",
        )?;
    }
    let created = Store::create(&config.data_dir, rand::random(), &storage_options(config));
    match created {
        Err(OpenError::Exists(_)) => {
            let message = "start the node without --lost-disk, or move the directory elsewhere first if the \
                 store is corrupt";
            Err(exit_error(USAGE, format!("{path} contains a store; {message}")))
        }
        created => Ok(created?),
    }
}

fn add_recovery_hint(error: anyhow::Error, config: &Config) -> anyhow::Error {
    match error.downcast_ref::<OpenError>() {
        Some(OpenError::Missing(_)) => {
            let hint = "if the disk was lost, use --lost-disk to start with an empty store and recover the data \
                 from the other nodes";
            exit_error(REJECTED, format!("{error}; {hint}"))
        }
        Some(cause @ (OpenError::Io { .. } | OpenError::Engine(_)))
            if matches!(cause.fault(), Fault::Device | Fault::NoSpace) =>
        {
            let remedy = if cause.fault() == Fault::Device { "Check the disk" } else { "Free disk space" };
            exit_error(REJECTED, format!("{error}; no data was lost. {remedy}, and start the node again"))
        }
        Some(cause) if cause.fault() == Fault::Corrupt => {
            let path = config.data_dir.display();
            exit_error(
                REJECTED,
                format!(
                    "cannot open the store in {path}: {error}. Restore the directory from a copy, or \
                     move it elsewhere and start the node with --lost-disk"
                ),
            )
        }
        _ => error,
    }
}

/// Binds the HTTP and Redis ports, and spawns the tasks that serve their clients until `stop` is dropped.
fn listen(
    config: &Config,
    driver: &driver::Driver,
    redis: &Arc<gramme_redis::Server>,
    tls: Option<&Arc<TlsServer>>,
    stop: &watch::Sender<()>,
) -> anyhow::Result<JoinSet<()>> {
    let listener = sockets::bind("http_addr", config.http_addr)?;
    let mut serving = JoinSet::new();
    let handle = driver.handle.clone();
    let shared = &driver.handle.shared;
    driver.endpoint.set_max_clients(shared.connections.limit());
    let clients = (Arc::clone(&shared.connections), Arc::clone(&driver.runtimes));
    let stopped = |mut stop: watch::Receiver<()>| async move { stop.changed().await.unwrap_or(()) };
    // A node in rescue mode has left its cluster, so clients must not stay with it.
    if let Some(address) = config.redis_addr.filter(|_| !config.is_rescue_mode) {
        let listener = sockets::bind("redis_addr", address)?;
        let tls = tls.filter(|_| config.redis_tls).cloned();
        let address = listener.local_addr()?;
        let server = Arc::clone(redis);
        let stop = stopped(stop.subscribe());
        serving.spawn(gramme_redis::serve(listener, address, tls, server, clients.clone(), stop));
    }
    let http = listener.local_addr()?;
    let quic = driver.address()?;
    let redis = config.redis_addr.map(tracing::field::display);
    tracing::info!(name = %config.name, %http, %quic, redis, worker_threads = config.worker_threads, "serving");
    let context = gramme_http::RequestContext {
        handle,
        origin_check: Arc::new(gramme_http::OriginCheck::new(config)),
        is_insecure: config.insecure_http,
        peer: config.http_addr.ip(),
        is_local: false,
        local_admin: Arc::new(LocalAdminAuth::new(local_admin_key(config)?)),
        interrupts: gramme_http::Interrupts::default(),
        backup_user: Arc::default(),
    };
    let tls = tls.filter(|_| config.http_tls).cloned();
    serving.spawn(gramme_http::serve(listener, tls, context, clients, stopped(stop.subscribe())));
    Ok(serving)
}

/// Renews the node's certificate, and applies changes of the certificate files.
struct CertWatcher {
    config: Config,
    renewer: CertRenewer,
    endpoint: Endpoint,
    handle: driver::Handle,
    https: Option<Arc<TlsServer>>,
}

impl CertWatcher {
    /// Accesses the files on another thread, because a hung disk must block neither new connections nor a stop.
    async fn run(mut self, reload: Arc<Notify>) -> Result<(), JoinError> {
        loop {
            let is_requested =
                tokio::time::timeout(CREDENTIAL_CHECK_INTERVAL, reload.notified()).await.is_ok();
            self = tokio::task::spawn_blocking(move || {
                if self.renewer.poll(&self.config) || is_requested {
                    self.reload();
                }
                self
            })
            .await?;
        }
    }

    /// Reloads the certificates. If they are invalid, the current ones stay in use.
    fn reload(&self) {
        let Self { config, endpoint, handle, https, .. } = self;
        if let Some(https) = https
            && let Err(error) = certificates::reload_https(config, https)
        {
            tracing::error!(
                "cannot reload a certificate for HTTP and Redis clients; still using the old one: {error:#}"
            );
        }
        let reloaded = certificates::read(config)
            .and_then(|credentials| Ok(endpoint.set_credentials(Arc::new(credentials))?));
        let node_info = NodeInfo::from_config(config);
        handle.shared.cert_expires_at.store(node_info.first_cert_expiry(), Ordering::Relaxed);
        match reloaded {
            Ok(()) => tracing::info!(target: AUDIT_TARGET, "audit: reloaded the certificates"),
            Err(error) => {
                tracing::error!("cannot reload the certificates; still using the old ones: {error:#}");
            }
        }
        let handle = handle.clone();
        tokio::spawn(
            async move { handle.request(ClientRequest::SetMetadata(node_info.to_metadata())).await },
        );
        check_redis_address(config, https.as_ref());
    }
}

/// Logs why Redis clients cannot use the address that this node advertises, if there is a reason.
fn check_redis_address(config: &Config, tls: Option<&Arc<TlsServer>>) {
    let config = config.clone();
    let tls = tls.filter(|_| config.redis_tls).cloned();
    // A slow DNS server must delay neither the start nor the shutdown.
    std::thread::spawn(move || {
        for problem in config.redis_address_problems(tls.as_deref()) {
            tracing::warn!("{problem}");
        }
    });
}

/// The `gramme dev` process that started this node.
struct DevParent {
    pid: u32,
    /// The addresses that `gramme dev isolate` has separated from this node.
    blocked: watch::Sender<Vec<SocketAddr>>,
}

impl DevParent {
    /// Returns the parent of the node at `quic`, or `None` if the node was not started by `gramme dev`.
    fn from_env(quic: SocketAddr) -> Option<Self> {
        let pid = std::env::var(DEV_PARENT_ENV).ok()?.parse().ok()?;
        Some(Self { pid, blocked: watch::Sender::new(NetworkPartition::current().unreachable_from(quic)) })
    }
}

/// Applies the simulated network partitions of the parent `gramme dev` process to this node, and resolves
/// when that process exits.
///
/// Never resolves if the node was not started by `gramme dev`.
async fn watch_dev_parent(parent: Option<DevParent>, quic: SocketAddr) {
    let Some(parent) = parent else { return std::future::pending().await };
    while std::os::unix::process::parent_id() == parent.pid {
        parent.blocked.send_replace(NetworkPartition::current().unreachable_from(quic));
        tokio::time::sleep(PARENT_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn waiting_node_is_live_but_not_ready() {
        let listener = sockets::bind("http_addr", SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(gramme_http::serve_while_waiting(listener, None));
        for (path, status) in [("/livez", 200), ("/readyz", 503), ("/admin/status", 503)] {
            let response = tokio::task::spawn_blocking(move || {
                let mut stream = TcpStream::connect(address).unwrap();
                let mut response = String::new();
                stream
                    .write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes())
                    .unwrap();
                stream.read_to_string(&mut response).unwrap();
                response
            });
            let response = response.await.unwrap();
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response}");
        }
    }
}
