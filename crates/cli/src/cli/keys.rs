//! Arguments of the commands that read and write keys.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use gramme_quorum::Quorum;

use crate::cli::endpoint::Endpoint;
use crate::cli::time::{parse_duration, parse_expiry, parse_timeout};
use crate::commands::bench::LatencySlo;

#[derive(Clone, Debug, Args)]
pub(crate) struct KeyArgs {
    /// The bucket and the key, separated by the first slash
    #[arg(value_name = "BUCKET/KEY")]
    pub(crate) key: String,
    /// The bucket's type
    #[arg(long = "type", default_value = "default")]
    pub(crate) bucket_type: String,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// How long the request may take
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
    /// Whether fallbacks may stand in for owners that cannot be reached (default: the bucket's setting)
    #[arg(long, value_name = "true|false")]
    pub(crate) sloppy: Option<bool>,
    /// In how many zones replicas must answer a read or acknowledge a write
    #[arg(long)]
    pub(crate) zones: Option<u8>,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// How many replicas must answer: a number, one, quorum or all
    #[arg(long)]
    pub(crate) r: Option<Quorum>,
    /// Read at least what this context has seen; `put --verbose` and X-Gramme-Context return contexts. May be repeated
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) session: Vec<String>,
    /// Show only this sibling, counted from 1
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) sibling: Option<u16>,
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
    /// The value, @FILE for a file's content, or - for standard input
    pub(crate) value: String,
    /// The value's content type
    #[arg(long, default_value = "application/octet-stream")]
    pub(crate) content_type: String,
    /// When the value expires: after a time such as 2h, at an instant such as 2030-01-31T12:00:00Z, or never (default: the
    /// bucket's setting)
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    pub(crate) expires: Option<String>,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TouchArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// When the value expires: after a time such as 2h, at an instant such as 2030-01-31T12:00:00Z, or never
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    pub(crate) expires: String,
    /// How many replicas must acknowledge: a number, one, quorum or all
    #[arg(long)]
    pub(crate) w: Option<Quorum>,
    /// How many replicas must answer the read before the write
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
    /// How many replicas must acknowledge: a number, one, quorum or all
    #[arg(long)]
    pub(crate) w: Option<Quorum>,
    /// How many replicas must answer the read before the write
    #[arg(long)]
    pub(crate) r: Option<Quorum>,
    /// Replace the versions that this context covers, without reading first
    #[arg(long, conflicts_with = "blind")]
    pub(crate) context: Option<String>,
    /// Write without a context: existing values stay as siblings
    #[arg(long)]
    pub(crate) blind: bool,
    /// Print the new context and the receipt
    #[arg(long)]
    pub(crate) verbose: bool,
}

#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// The bucket
    pub(crate) bucket: String,
    /// Only keys that begin like this
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Within a group: the greatest key first
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Within a group: at most so many keys
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: Option<u32>,
    /// Within a group: only keys that come after this one, as it is printed
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<String>,
    /// Within a group: each value behind its key and a tab, one line for each sibling
    #[arg(long)]
    pub(crate) values: bool,
    /// The bucket's type
    #[arg(long = "type", default_value = "default")]
    pub(crate) bucket_type: String,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// How long the whole listing may take
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BucketsArgs {
    /// The type of the buckets
    #[arg(long = "type", default_value = "default")]
    pub(crate) bucket_type: String,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// How long the whole listing may take
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct PropsArgs {
    /// The bucket. Without one, the defaults of all buckets of the --type
    #[arg(required_unless_present = "bucket_type")]
    pub(crate) bucket: Option<String>,
    /// Properties to set, such as w=all or ttl=1h
    #[arg(value_name = "PROPERTY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Go back to the defaults
    #[arg(long, conflicts_with = "set")]
    pub(crate) reset: bool,
    /// The bucket's type, if it is not `default`
    #[arg(long = "type")]
    pub(crate) bucket_type: Option<String>,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The bucket and the key, separated by the first slash
    #[arg(value_name = "BUCKET/KEY")]
    pub(crate) key: String,
    /// The bucket's type
    #[arg(long = "type", default_value = "default")]
    pub(crate) bucket_type: String,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// An empty directory, or an earlier backup of this cluster, which is updated
    pub(crate) dir: PathBuf,
    /// Copy what can be read if most owners of some keys do not answer, into an empty directory
    #[arg(long)]
    pub(crate) partial: bool,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The directory of the backup
    pub(crate) dir: PathBuf,
    /// Only check that the whole backup can be read
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Export only this bucket
    pub(crate) bucket: Option<String>,
    /// The bucket's type
    #[arg(long = "type", default_value = "default", requires = "bucket")]
    pub(crate) bucket_type: String,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The file to read, or - for standard input
    #[arg(default_value = "-")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// The `cluster.json` of a cluster that `gramme dev` runs (default: the cluster that it started last)
    #[arg(long)]
    pub(crate) cluster: Option<PathBuf>,
    /// The protocol to use
    #[arg(long, value_enum, default_value_t = Interface::Native)]
    pub(crate) interface: Interface,
    /// The kind of requests to send
    #[arg(long, value_enum, default_value_t = Workload::Put)]
    pub(crate) workload: Workload,
    /// Concurrent requests
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    pub(crate) concurrency: u16,
    /// Native clients that share the requests. Each has its own link to each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) clients: u16,
    /// Send requests at this fixed rate per second, even when answers are late. Requests that --concurrency delays by more
    /// than a second are skipped
    #[arg(long, conflicts_with = "once", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) rate: Option<u32>,
    /// Find the highest rate at which latency stays below a limit, for example 'p99.9<20ms'
    #[arg(long, value_name = "SLO", conflicts_with_all = ["once", "rate"])]
    pub(crate) find_rate: Option<LatencySlo>,
    /// Bytes per value
    #[arg(long, default_value_t = 100)]
    pub(crate) value_size: usize,
    /// The number of different keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// How long to measure
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Use each key once, in random order, instead of stopping after --duration
    #[arg(long, conflicts_with = "duration")]
    pub(crate) once: bool,
    /// The prefix of the keys' names: `get` reads what an earlier `insert` with the same prefix wrote (default: random)
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// When a write is acknowledged: fsync, one-of-n or buffered
    #[arg(long, default_value = "fsync")]
    pub(crate) durability: String,
    /// Print JSON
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
