//! Redis server commands, such as `INFO` and `CONFIG`.
//!
//! Clients use the replies to determine whether the server is ready and which commands it supports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gramme_api::{ClientRequest, Response};
use gramme_resp::{Pattern, Reply};
use gramme_runtime::metrics::{self, Interface, Rejection};
use gramme_runtime::slow_log::SlowLog;

use crate::command_stats::{CommandCounts, CommandStats};
use crate::error::{Outcome, error, syntax};
use crate::keyspace::{self, DatabaseSize};
use crate::plan::{BarrierCommand, Plan};
use crate::server::Server;
use crate::session::{Args, DATABASES, Session};
use crate::table::CommandSpec;

/// The Redis version that the server reports and whose replies it imitates.
pub(crate) const VERSION: &str = "7.2.0";

/// The replication lag that `INFO` reports if it is not known.
const UNKNOWN_LAG: i64 = -1;

/// The reply to `INFO`, except for the key counts and the replication lag, which may have to be determined first.
pub(crate) struct InfoReport {
    /// The name of each requested section with its space-separated fields.
    sections: Vec<(&'static str, String)>,
    /// The databases that the client may read, or `None` if the `keyspace` section was not requested.
    databases: Option<Vec<usize>>,
    /// The replication lag in milliseconds, or `None` if the `lag` section was not requested.
    lag_ms: Option<i64>,
}

impl InfoReport {
    /// Returns the approximate size of the reply, in bytes.
    pub(crate) fn size(&self) -> usize {
        const DATABASE_BYTES: usize = 64;
        let fields: usize = self.sections.iter().map(|(_, fields)| fields.len()).sum();
        fields + DATABASE_BYTES * self.databases.as_ref().map_or(0, Vec::len)
    }

    /// Determines the remaining values, and returns the reply.
    pub(crate) async fn complete(mut self, server: &Arc<Server>) -> Reply {
        if self.databases.is_some() {
            keyspace::refresh(server).await;
        }
        if let Some(lag_ms) = &mut self.lag_ms
            && let Some(lag_us) = replication_lag_us(server).await
        {
            *lag_ms = lag_us.div_ceil(1_000).cast_signed();
        }
        self.finish(server)
    }

    /// Adds the latest key counts, and returns the reply.
    pub(crate) fn finish(mut self, server: &Server) -> Reply {
        self.sections.extend(self.lag_ms.map(|lag_ms| ("Lag", format!("replication_lag_ms:{lag_ms}"))));
        let keyspace = self.databases.map(|databases| {
            let sizes = server.keyspace.sizes();
            let fields = databases.into_iter().filter(|database| sizes[*database].keys > 0).map(|database| {
                let DatabaseSize { keys, expires, average_ttl_ms } = sizes[database];
                format!("db{database}:keys={keys},expires={expires},avg_ttl={average_ttl_ms}")
            });
            ("Keyspace", join(fields))
        });
        let sections = self.sections.into_iter().chain(keyspace).map(|(name, fields)| {
            fields.split_whitespace().fold(format!("# {name}\r\n"), |text, field| text + field + "\r\n")
        });
        Reply::VerbatimString(sections.collect::<Vec<_>>().join("\r\n"))
    }
}

pub(crate) fn info(args: &mut Args<'_>) -> Outcome<Plan> {
    let wanted: Vec<String> = std::iter::from_fn(|| args.word()).map(|word| word.lower).collect();
    let is_named = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name));
    let is_all = is_named("all") || is_named("everything");
    let is_default = wanted.is_empty() || is_named("default");
    let is_wanted = |name: &str| is_all || is_named(name) || is_default && name != "Commandstats";
    let session = &*args.session;
    let readable = (0..DATABASES.len()).filter(|database| session.may_read(DATABASES[*database].as_bytes()));
    let report = InfoReport {
        sections: sections(session).into_iter().filter(|(name, _)| is_wanted(name)).collect(),
        databases: is_wanted("Keyspace").then(|| readable.collect()),
        // This section waits for the replica, so the monitoring tools that request all sections do not get it.
        lag_ms: is_named("lag").then_some(UNKNOWN_LAG),
    };
    if report.databases.is_some() || report.lag_ms.is_some() {
        return Ok(BarrierCommand::Info(report).into());
    }
    Ok(report.finish(&session.server).into())
}

/// Returns the largest replication lag of any member behind this node, or `None` if one is unknown.
async fn replication_lag_us(server: &Server) -> Option<u64> {
    let Response::Status(status) = server.handle.request(ClientRequest::Status).await? else {
        return None;
    };
    status.nodes.iter().try_fold(0, |largest, node| Some(node.replication_lag_us?.max(largest)))
}

fn join(fields: impl Iterator<Item = String>) -> String {
    fields.collect::<Vec<_>>().join(" ")
}

fn command_fields(stats: &CommandStats) -> String {
    join(stats.commands().map(|(index, CommandCounts { calls, micros, failed, rejected })| {
        let name = CommandSpec::all()[index].name();
let per_call = micros as f64 / calls.max(1) as f64;
        format!(
            "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={per_call:.2},rejected_calls={rejected},\
             failed_calls={failed}"
        )
    }))
}

fn memory_fields() -> String {
    let used = metrics::resident_bytes().unwrap_or(0);
    // The kernel updates the peak with a delay.
    let peak = metrics::peak_resident_bytes().unwrap_or(0).max(used);
    let sizes = [("used_memory", used), ("used_memory_rss", used), ("used_memory_peak", peak)].map(
        |(name, bytes)| format!("{name}:{bytes} {name}_human:{:.2}M", bytes as f64 / f64::from(1 << 20)),
    );
    format!("{} maxmemory:0 maxmemory_policy:noeviction", sizes.join(" "))
}

fn cpu_fields() -> String {
    let times =
        [("used_cpu_sys", metrics::system_cpu_seconds()), ("used_cpu_user", metrics::user_cpu_seconds())];
    join(
        times.into_iter().filter_map(|(name, seconds)| seconds.map(|seconds| format!("{name}:{seconds:.6}"))),
    )
}

fn stats_fields(server: &Server, error_replies: u64) -> String {
    let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let shared = &server.handle.shared;
    let rejections = &shared.rejections;
    let pubsub = shared.pubsub.stats();
    let fields = [
        ("total_connections_received", load(&server.connections)),
        ("total_commands_processed", load(&server.commands)),
        ("instantaneous_ops_per_sec", load(&server.command_rate)),
        ("total_net_input_bytes", load(&server.input_bytes)),
        ("total_net_output_bytes", load(&server.output_bytes)),
        ("keyspace_hits", load(&server.hits)),
        ("keyspace_misses", load(&server.misses)),
        ("expired_keys", shared.stats().replica.values_expired),
        ("evicted_keys", 0),
        ("rejected_connections", rejections.count(Rejection::MaxConnections)),
        ("evicted_clients", rejections.count(Rejection::Evicted) + rejections.count(Rejection::SlowClient)),
        ("pubsub_channels", pubsub.pubsub_channels),
        ("pubsub_patterns", pubsub.pubsub_patterns),
        ("pubsubshard_channels", pubsub.pubsub_shard_channels),
        ("total_error_replies", error_replies),
    ];
    join(fields.into_iter().map(|(name, value)| format!("{name}:{value}")))
}

/// Updates the rate of commands every second. Never completes.
pub(crate) async fn measure_command_rate(server: Arc<Server>) {
    loop {
        let before = server.commands.load(Ordering::Relaxed);
        let started_at = Instant::now();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let rate =
            (server.commands.load(Ordering::Relaxed) - before) as f64 / started_at.elapsed().as_secs_f64();
        server.command_rate.store(rate.round() as u64, Ordering::Relaxed);
    }
}

/// Returns the name of each `INFO` section with its space-separated fields.
fn sections(Session { server, local_addr, .. }: &Session) -> [(&'static str, String); 12] {
    let run_id = server.run_id;
    let port = local_addr.port();
    let uptime = server.started_at.elapsed().as_secs();
    let process = std::process::id();
    let stats = server.handle.shared.stats().replica;
    let down = stats.members_down;
    let members = server.handle.shared.members();
    let mode = server.mode();
    let clients = server.handle.shared.open_connections.snapshot()[Interface::Redis as usize];
    let max_clients = server.handle.shared.connections.limit();
    let errors = server.command_stats.errors();
    let days = uptime / 86_400;
    [
        (
            "Server",
            format!(
                "redis_version:{VERSION} redis_mode:{mode} run_id:{run_id:040x} tcp_port:{port} uptime_in_seconds:{uptime} \
                 uptime_in_days:{days} process_id:{process}"
            ),
        ),
        ("Clients", format!("connected_clients:{clients} maxclients:{max_clients} blocked_clients:0")),
        ("Memory", memory_fields()),
        ("Persistence", "loading:0 rdb_bgsave_in_progress:0 aof_rewrite_in_progress:0".to_owned()),
        ("Stats", stats_fields(server, errors.values().sum())),
        ("Replication", "role:master connected_slaves:0".to_owned()),
        ("CPU", cpu_fields()),
        ("Commandstats", command_fields(&server.command_stats)),
        ("Errorstats", join(errors.iter().map(|(code, count)| format!("errorstat_{code}:count={count}")))),
        ("Unsupported", server.unsupported.info_fields()),
        ("Cluster", format!("cluster_enabled:{}", u8::from(server.is_cluster_mode))),
        (
            "Gramme",
            format!(
                "gramme_version:{} members:{members} members_down:{down} unassigned_nodes:{} hints_pending:{} \
                 max_collection_bytes:{} max_request_bytes:{} database_writes:{}",
                env!("CARGO_PKG_VERSION"),
                server.handle.shared.unassigned_nodes(),
                stats.hints_pending,
                server.handle.shared.budget.max_collection_bytes(),
                server.handle.shared.memory.max_request_bytes(),
                server.handle.shared.database_writes.load(Ordering::Relaxed)
            ),
        ),
    ]
}

pub(crate) fn config(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    if word.lower != "get" || !(1..=64).contains(&args.arguments.len()) {
        return Err(args.bad_subcommand(&word, &["get"]));
    }
    let patterns = args.arguments.by_ref().map(|pattern| Pattern::new(pattern.to_ascii_lowercase().into()));
    let patterns: Vec<Pattern> = patterns.collect::<Result<_, _>>().map_err(error)?;
    let max_bulk_len = args.session.server.handle.shared.max_value_bytes.to_string();
    let max_clients = args.session.server.handle.shared.connections.limit().to_string();
    let slow_log_micros = args.session.server.handle.shared.slow_log.threshold().as_micros().to_string();
    let slow_log_entries = SlowLog::CAPACITY.to_string();
    let all = [
        ("save", ""),
        ("appendonly", "yes"),
        ("timeout", "0"),
        ("databases", "16"),
        ("maxclients", &max_clients),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("replica-read-only", "no"),
        ("slave-read-only", "no"),
        ("proto-max-bulk-len", &max_bulk_len),
        ("slowlog-log-slower-than", &slow_log_micros),
        ("slowlog-max-len", &slow_log_entries),
        ("latency-monitor-threshold", "0"),
    ];
    let wanted =
        all.into_iter().filter(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    Ok(Reply::Map(wanted.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value.to_owned()))).collect())
        .into())
}

pub(crate) fn time(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(time_reply(args.session.server.handle.shared.clock.unix_time()).into())
}

pub(crate) fn time_reply(now: Duration) -> Reply {
    Reply::Array([now.as_secs(), now.subsec_micros().into()].map(|part| Reply::bulk(part.to_string())).into())
}

pub(crate) fn role(_: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Reply::Array(vec![Reply::bulk("master"), Reply::Integer(0), Reply::Array(Vec::new())]).into())
}
