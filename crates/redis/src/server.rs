//! State shared by all Redis connections of a node.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use gramme_admission::FairPool;
use gramme_config::config::Config;
use gramme_redis_data::unsupported::UnsupportedCounts;
use gramme_runtime::driver::{ClientId, Handle, ScriptRunner};
use gramme_runtime::metrics::Interface;
use gramme_runtime::node_info::NodeInfo;
use tokio::sync::watch;

use crate::clients::Clients;
use crate::command_stats::CommandStats;
use crate::keyspace::Keyspace;
use crate::scripts::Scripts;
use crate::table::CommandSpec;

/// The node handle, limits and statistics shared by all Redis connections of a node.
pub struct Server {
    pub(crate) handle: Handle,
    /// The handle for requests that are not counted as those of clients.
    pub(crate) internal_handle: Handle,
    pub(crate) scripts: Scripts,
    pub(crate) clients: Clients,
    /// Whether remote Redis clients may run commands without authentication while no users are configured.
    pub(crate) is_insecure: bool,
    pub(crate) has_tls: bool,
    /// Whether `redis_advertise_addr` is set.
    pub(crate) has_explicit_address: bool,
    pub(crate) is_cluster_mode: bool,
    pub(crate) sentinel_master_names: Vec<String>,
    /// The member whose clients were last told to fail over.
    pub(crate) failovers: watch::Sender<NodeInfo>,
    /// The permits for operations with scripts, which can wait for a thread for a long time and must not crowd out
    /// other commands. They are acquired before admission, never after it.
    pub(crate) script_permits: Arc<FairPool<ClientId>>,
    pub(crate) unsupported: UnsupportedCounts,
    pub(crate) command_stats: CommandStats,
    pub(crate) keyspace: Keyspace,
    pub(crate) started_at: Instant,
    pub(crate) run_id: u128,
    /// The number of connections accepted since the server started.
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// The number of commands in the last second.
    pub(crate) command_rate: AtomicU64,
    /// The size of all requests, without the overhead of TLS.
    pub(crate) input_bytes: AtomicU64,
    pub(crate) output_bytes: AtomicU64,
    /// The number of reads that found their key.
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

impl Server {
    /// Creates the shared state of the Redis interface, with limits derived from `config`.
    ///
    /// The node runs scripts until the result is dropped.
    pub fn start(handle: Handle, config: &Config) -> Arc<Self> {
        let server = Arc::new(Self {
            handle: handle.clone().with_interface(Interface::Redis),
            scripts: Scripts::new(config.worker_threads.into(), &handle.shared.budget),
            internal_handle: handle,
            clients: Clients::default(),
            is_insecure: config.insecure_redis,
            has_tls: config.redis_tls,
            has_explicit_address: config.redis_advertise_addr.is_some(),
            is_cluster_mode: config.redis_cluster_mode,
            sentinel_master_names: config.sentinel_master_names.clone(),
            failovers: watch::Sender::default(),
            script_permits: FairPool::new((config.max_concurrent_requests as u64).div_ceil(6)),
            unsupported: UnsupportedCounts::default(),
            command_stats: CommandStats::new(CommandSpec::all().len()),
            keyspace: Keyspace::new(config.worker_threads.into()),
            started_at: Instant::now(),
            run_id: rand::random(),
            connections: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            command_rate: AtomicU64::new(0),
            input_bytes: AtomicU64::new(0),
            output_bytes: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        });
        let runner: Arc<dyn ScriptRunner> = Arc::<Self>::clone(&server);
        server.handle.shared.script_runner.get_or_init(|| Arc::downgrade(&runner));
        server
    }

    /// Returns the mode that `INFO` and `HELLO` report.
    pub(crate) const fn mode(&self) -> &'static str {
        if self.is_cluster_mode { "cluster" } else { "standalone" }
    }
}
