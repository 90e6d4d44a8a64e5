//! Arguments of the commands that read and write keys.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use gramme_object::BucketType;
use gramme_quorum::Quorum;

use crate::cli::BackupChoice;
use crate::cli::names::{KeyName, TypeArg, type_parser};
use crate::cli::time::{parse_duration, parse_expiry, parse_timeout};
use crate::commands::bench::LatencySlo;
use crate::endpoint::{Endpoint, trimmed};

#[derive(Clone, Debug, Args)]
pub(crate) struct KeyArgs {
    #[command(flatten)]
    pub(crate) name: KeyName,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// The request timeout, such as 500ms or 1m
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
    /// Whether fallback nodes can replace unreachable owners in the quorum (default: the bucket's setting)
    #[arg(long, value_name = "true|false")]
    pub(crate) sloppy: Option<bool>,
    /// The number of zones in which replicas must respond to a read or acknowledge a write
    #[arg(long)]
    pub(crate) zones: Option<u8>,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// The read quorum: a number of replicas, one, quorum or all (default: the bucket's setting)
    #[arg(long)]
    pub(crate) r: Option<Quorum>,
    /// A context from `put --verbose` or X-Gramme-Context. The result is at least as recent. Can be repeated
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) session: Vec<String>,
    /// The sibling to print, numbered from 1
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) sibling: Option<u16>,
    /// Keep running, and print the value again whenever it changes
    #[arg(long, conflicts_with = "sibling")]
    pub(crate) watch: bool,
    /// The output format
    #[arg(long, value_enum, default_value_t = Output::Raw)]
    pub(crate) output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Only the value, byte for byte
    Raw,
    /// All versions as a table
    Table,
    /// All versions as JSON, values in base64
    Json,
}

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// The value, @FILE to read it from a file, or - to read it from standard input
    pub(crate) value: String,
    /// The value's content type
    #[arg(long, default_value = "application/octet-stream")]
    pub(crate) content_type: String,
    /// The expiry: a duration such as 2h, a time such as 2030-01-31T12:00:00Z, or never (default: the
    /// bucket's ttl)
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    pub(crate) expires: Option<String>,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TouchArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// The new expiry: a duration such as 2h, a time such as 2030-01-31T12:00:00Z, or never
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    pub(crate) expires: String,
    /// The write quorum: a number of replicas, one, quorum or all (default: the bucket's setting)
    #[arg(long)]
    pub(crate) w: Option<Quorum>,
    /// The quorum of the read that precedes the write (default: the bucket's setting)
    #[arg(long)]
    pub(crate) r: Option<Quorum>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct WriteArgs {
    /// The write quorum: a number of replicas, one, quorum or all (default: the bucket's setting)
    #[arg(long)]
    pub(crate) w: Option<Quorum>,
    /// The quorum of the read that precedes the write (default: the bucket's setting)
    #[arg(long)]
    pub(crate) r: Option<Quorum>,
    /// A context from an earlier read or write. Replaces the versions that it covers, without reading first. A
    /// strict key is written only if it has not changed since
    #[arg(long, conflicts_with = "blind")]
    pub(crate) context: Option<String>,
    /// Write without a context. Existing values remain as siblings
    #[arg(long)]
    pub(crate) blind: bool,
    /// Print the new context, the write receipt and a strict key's fencing token to standard error
    #[arg(long)]
    pub(crate) verbose: bool,
}

#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// The bucket to list
    pub(crate) bucket: String,
    /// The prefix that listed keys must start with
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// List keys in descending order (key groups only)
    #[arg(long)]
    pub(crate) reverse: bool,
    /// The maximum number of keys to list (key groups only)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: Option<u32>,
    /// The key after which the listing starts, in its printed form (key groups only)
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<String>,
    /// Print a tab and the value after each key, one line per sibling (key groups only)
    #[arg(long)]
    pub(crate) values: bool,
    #[command(flatten)]
    pub(crate) type_arg: TypeArg,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// The timeout for the whole listing
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BucketsArgs {
    /// List only the buckets of this type (default: all types)
    #[arg(long = "type", value_name = "TYPE", value_parser = type_parser())]
    pub(crate) bucket_type: Option<BucketType>,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// The timeout for the whole listing
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct PropsArgs {
    /// The bucket. Omit it to show or set the defaults of the bucket type given by --type
    #[arg(required_unless_present = "bucket_type")]
    pub(crate) bucket: Option<String>,
    /// Properties to set, such as w=all or ttl=1h
    #[arg(value_name = "PROPERTY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Reset all properties to their defaults
    #[arg(long, conflicts_with = "set")]
    pub(crate) reset: bool,
    #[command(flatten)]
    pub(crate) type_arg: TypeArg,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    #[command(flatten)]
    pub(crate) name: KeyName,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Print the response as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// The IDs of the options in `MigrationArgs`. clap ignores their `requires` if the URL conflicts with another argument.
const MIGRATION_OPTIONS: [&str; 6] =
    ["dry_run", "allow_writes", "skip_server_checks", "databases", "redis_cacert", "via"];

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The bucket or Redis database to export (default: all buckets, or all of the type --type)
    #[arg(conflicts_with_all = MIGRATION_OPTIONS)]
    pub(crate) bucket: Option<String>,
    #[command(flatten)]
    pub(crate) type_arg: TypeArg,
    /// Read a backup in this directory or s3://BUCKET/PATH instead of a cluster
    #[arg(long = "backup", value_name = "LOCATION", conflicts_with_all = MIGRATION_OPTIONS)]
    pub(crate) location: Option<String>,
    #[command(flatten)]
    pub(crate) backup: BackupChoice,
    /// Also print the values that have expired since the backup. `gramme import --renew-expired 1d` can load them
    #[arg(long, requires = "location")]
    pub(crate) include_expired: bool,
    /// Copy to the Redis server at this redis:// or rediss:// URL, and replace keys with the same names. Set
    /// GRAMME_REDIS_PASSWORD to authenticate
    #[arg(id = "redis_url", long = "to", value_name = "URL")]
    #[arg(conflicts_with_all = ["bucket", "bucket_type", "location", "BackupChoice", "include_expired"])]
    pub(crate) to: Option<String>,
    #[command(flatten)]
    pub(crate) migration: MigrationArgs,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The file to read, or - for standard input
    #[arg(default_value = "-", conflicts_with_all = MIGRATION_OPTIONS)]
    pub(crate) file: PathBuf,
    /// What to do with a key in FILE that has another value in the cluster
    #[arg(long, value_enum, default_value_t, conflicts_with = "redis_url")]
    pub(crate) existing: gramme_admin::backup::Existing,
    /// Proceed although nodes are unreachable. The writes that only they have may then be replaced
    #[arg(long, conflicts_with = "redis_url")]
    pub(crate) allow_unreachable: bool,
    /// Write the values that have expired with this TTL, such as 1d (default: skip them)
    #[arg(long, value_name = "TTL", value_parser = parse_duration, conflicts_with = "redis_url")]
    pub(crate) renew_expired: Option<Duration>,
    /// Copy from the Redis server at this redis:// or rediss:// URL, and replace keys with the same names. Set
    /// GRAMME_REDIS_PASSWORD to authenticate
    #[arg(id = "redis_url", long = "from", value_name = "URL", conflicts_with = "file")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) migration: MigrationArgs,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

// The options of a copy from or to Redis. A doc comment would replace the help text of the commands.
#[derive(Debug, Args)]
pub(crate) struct MigrationArgs {
    /// Change nothing, and list the keys that cannot be copied
    #[arg(long, requires = "redis_url")]
    pub(crate) dry_run: bool,
    /// Succeed even if the source receives writes during the copy, which may then lack them
    #[arg(long, requires = "redis_url")]
    pub(crate) allow_writes: bool,
    /// Succeed even if the state of a server shows that keys may be missing, for example after evictions
    #[arg(long, requires = "redis_url")]
    pub(crate) skip_server_checks: bool,
    /// Comma-separated numbers of the databases to copy (default: the one in the URL, or all)
    #[arg(long = "db", value_name = "NUMBER", value_delimiter = ',', requires = "redis_url")]
    pub(crate) databases: Vec<u32>,
    /// The CA certificate of the Redis server (default: the public CAs)
    #[arg(long, value_name = "FILE", requires = "redis_url")]
    pub(crate) redis_cacert: Option<PathBuf>,
    /// Comma-separated URLs of the cluster's own Redis ports (default: those that the nodes advertise)
    #[arg(long, value_name = "URL", value_delimiter = ',', requires = "redis_url")]
    pub(crate) via: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// Comma-separated HTTP addresses of all nodes (default: the cluster that `gramme dev` started last). Set GRAMME_SECRET
    /// to authenticate
    #[arg(long, value_name = "HOST:PORT", env = "GRAMME_ENDPOINT", value_delimiter = ',', value_parser = trimmed)]
    pub(crate) endpoint: Vec<String>,
    /// The `cluster.json` file written by `gramme dev`. Overrides --endpoint
    #[arg(long)]
    pub(crate) cluster: Option<PathBuf>,
    /// The CA certificate of the nodes' HTTP ports. Enables TLS
    #[arg(long, value_name = "FILE", env = "GRAMME_CACERT", value_parser = crate::endpoint::trimmed_path())]
    pub(crate) cacert: Option<PathBuf>,
    /// The protocol to use (default: native, or http with --endpoint)
    #[arg(long, value_enum)]
    pub(crate) interface: Option<Interface>,
    /// The kind of requests to send
    #[arg(long, value_enum, default_value_t = Workload::Put)]
    pub(crate) workload: Workload,
    /// The number of concurrent requests
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    pub(crate) concurrency: u16,
    /// The number of native clients that share the requests. Each has its own connection to each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) clients: u16,
    /// A fixed number of requests per second (default: a closed loop). Latency is measured from the scheduled
    /// send time. Requests that --concurrency delays by more than a second are skipped
    #[arg(long, conflicts_with = "once", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) rate: Option<u32>,
    /// A latency objective such as 'p99.9<20ms'. Finds the highest rate that meets it without errors
    #[arg(long, value_name = "SLO", conflicts_with_all = ["once", "rate"])]
    pub(crate) find_rate: Option<LatencySlo>,
    /// The size of each value in bytes
    #[arg(long, default_value_t = 100)]
    pub(crate) value_size: usize,
    /// The number of distinct keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// The duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Use each key once, in random order (`insert`: in order), instead of running for --duration
    #[arg(long, conflicts_with = "duration")]
    pub(crate) once: bool,
    /// The key prefix. `get` reads the keys of an earlier `insert` with the same prefix (default: random)
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// The durability level of writes: fsync, one-of-n or buffered
    #[arg(long, default_value = "fsync")]
    pub(crate) durability: String,
    /// Print the results as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Interface {
    /// The native client, over QUIC
    Native,
    /// HTTP/1.1 with persistent connections
    Http,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// Replace existing values: each worker overwrites its own last write
    Put,
    /// Write new keys
    Insert,
    /// Read existing keys
    Get,
}
