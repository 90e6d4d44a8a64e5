//! Command-line arguments and their help texts.

mod backup;
mod index;
mod keys;
mod names;
mod time;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, Subcommand};
use gramme_admin::ring_change::{Change, DEFAULT_WEIGHT};
use gramme_api::MAX_BACKGROUND_MIB_PER_SEC;
use gramme_config::bootstrap::DEFAULT_PARTITIONS;

pub(crate) use crate::endpoint::Endpoint;
pub(crate) use backup::*;
pub(crate) use index::*;
pub(crate) use keys::*;
pub(crate) use names::{BucketKey, KeyName, TypeArg};
pub(crate) use time::{PastTime, parse_duration, parse_rfc3339};

/// Gramme: a distributed, leaderless key-value store
#[derive(Debug, Parser)]
#[command(name = "gramme", version, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  not found
  2  usage error
  3  no node is reachable; nothing was changed
  4  rejected; nothing was changed
  5  the cluster is unhealthy
  6  outcome unknown; the command may have taken effect, fully or in part
  7  this release is too old for the cluster or its data";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local cluster for development and testing
    ///
    /// Starts each node as a child process, writes `DIR/cluster.json` and prints `ready`. Other commands then
    /// use this cluster by default. Each node logs to `node.log` in its directory. Ctrl-C stops all nodes.
    Dev(DevArgs),
    /// Bootstrap a new cluster with one node
    ///
    /// Creates the certificate authority (CA), the node's certificate and the ring file. Start the node with
    /// `gramme node`. Each key has one replica per node, up to three, as you add nodes.
    Init(InitArgs),
    /// Create join tokens for new nodes
    Token(TokenArgs),
    /// Join a cluster with a join token
    ///
    /// Writes the node's certificate and ring file. Then start the node with `gramme node`, and assign
    /// partitions to it with `gramme plan add`. You can safely repeat this command.
    Join(JoinArgs),
    /// Run a node
    ///
    /// On SIGTERM or Ctrl-C, the node finishes in-flight requests, hands over the keys that it coordinates,
    /// checkpoints its store and exits. It reloads its certificates on SIGHUP and when their files change.
    Node(NodeArgs),
    /// Show, renew or issue certificates, or rotate the certificate authority (CA)
    Certificate(CertificateArgs),
    /// Read a key and print its value
    ///
    /// If the key has siblings (concurrent versions) and you pass neither --sibling nor --output, lists the
    /// siblings and exits with 4. Exits with 1 if the key has no value.
    ///
    /// Needs the role read.
    Get(GetArgs),
    /// Write a value to a key
    ///
    /// Reads the key first and replaces the version that was read. If the key has siblings (concurrent
    /// versions), lists them, writes nothing and exits with 4. Use --context or --blind to write anyway.
    ///
    /// Needs the role write.
    Put(PutArgs),
    /// Change when a key expires without resending its value
    ///
    /// Exits with 4 if the key has siblings, which you must merge first, and with 1 if it has no value.
    ///
    /// Needs the role write.
    Touch(TouchArgs),
    /// Delete a key
    ///
    /// Reads the key first and deletes the version that was read. If the key has siblings (concurrent
    /// versions), lists them, deletes nothing and exits with 4. Use --context or --blind to write anyway.
    ///
    /// Needs the role write.
    Delete(DeleteArgs),
    /// List the keys of a bucket, one per line
    ///
    /// Reads a quorum of every partition, or fails; the result is unordered. If --prefix selects one
    /// key group, runs an ordered range query instead. Keys that are not printable text or contain `%` are
    /// percent-encoded.
    ///
    /// Needs the role read.
    Keys(KeysArgs),
    /// List the buckets that contain keys, one per line with a tab and its type. This scans all data in the cluster
    ///
    /// Needs the role read, without a restriction to buckets.
    Buckets(BucketsArgs),
    /// Show or set the properties of a bucket, or the defaults of a bucket type
    ///
    /// Needs the role read to show them, and admin to set them.
    Props(PropsArgs),
    /// Create, list, query and drop secondary indexes, which find keys by the fields of their values
    Index(IndexArgs),
    /// Show the health of the cluster and the state of each node
    ///
    /// Prints each health check as `SEVERITY code: message`. The cluster is healthy if any one node can be
    /// stopped or lose its disk without losing acknowledged writes. Exits with 5 if it is not; warnings do
    /// not count.
    ///
    /// Needs the role monitor or any other. --ready needs no secret.
    Status(StatusArgs),
    /// Show the versions of a key on each owner and fallback, without merging or repairing them
    ///
    /// Needs the role read.
    Explain(ExplainArgs),
    /// Make a node that lost data quorum-eligible without waiting for recovery
    ///
    /// Writes that only this node had are lost permanently. Select exactly one node with --endpoint or
    /// --config.
    ///
    /// Needs the role admin.
    AcceptDataLoss(AcceptDataLossArgs),
    /// Erase deleted, overwritten and expired values from the nodes' files, and wait until that is done
    ///
    /// Exits with 0 only if no file of the nodes has such a value from before the command started. Otherwise it names the
    /// cause. The nodes read all their data in the background, and continue if you interrupt the command. All members must be
    /// running. Backups are not changed.
    ///
    /// Needs the role admin.
    EraseDeleted(EraseDeletedArgs),
    /// Manage users and their secrets
    ///
    /// Needs the role admin.
    User(UserArgs),
    /// Stage, review and commit changes to the cluster's members and replication
    ///
    /// Staged changes have no effect until you run `gramme plan commit --id ID`. Review them with `gramme plan show`.
    ///
    /// `gramme plan show` needs the role read. All other commands need admin.
    Plan(PlanArgs),
    /// Show, limit, pause, resume or cancel partition transfers
    ///
    /// Needs the role read to show them, and admin to change them.
    Transfers(TransfersArgs),
    /// Back up a running cluster to a directory or to S3, or list or verify backups
    ///
    /// Adds a backup to LOCATION, and stores only the keys that have changed since the previous one. The backup contains every
    /// write acknowledged before it started, the bucket properties, the index definitions and the users. Exits with 5 if it is
    /// incomplete, for example because a node did not respond. Needs the role backup or admin, but --list and --verify do not
    /// contact the cluster.
    Backup(BackupArgs),
    /// Restore a backup, or some of its keys, into a running cluster of any size
    ///
    /// Brings back deleted keys. By default, it changes no key that has a value and no users, and you can repeat it. An
    /// empty cluster also receives the properties and indexes that it lacks. If the cluster has data, select keys or add
    /// --all. Needs the role admin.
    Restore(RestoreArgs),
    /// Show the time of the last complete backup, or control the warning about its age
    ///
    /// After the first complete backup, `gramme status` warns with `backup-overdue` when the last one is older than
    /// the maximum age. Each location is monitored separately from its second backup on. The options need the role admin.
    LastBackup(LastBackupArgs),
    /// Print the values of a cluster or a backup as JSON Lines, or copy the Redis databases to a Redis server
    ///
    /// Each line has the fields `type`, `bucket`, `key`, `value` (or `collection` for a hash or set),
    /// `content_type`, `headers`, `expires` and `modified`. Data that is not UTF-8 is in `bucket_base64`,
    /// `key_base64`, `value_base64` or `headers_base64`. Siblings are consecutive lines with the same key. Exits with 5 if
    /// acknowledged writes may be missing.
    ///
    /// Needs the role backup or admin. With --to, read is enough, and --backup does not contact the cluster.
    Export(ExportArgs),
    /// Write values from JSON Lines in the format of `gramme export`, or copy the keys of a Redis server
    ///
    /// Each line needs `bucket`, `key` and `value`. A value that is not a string is stored as its JSON text. If some
    /// lines are rejected, reports them, writes the rest and exits with 6. You can safely repeat this
    /// command.
    ///
    /// Needs the role admin. With --from, write is enough.
    Import(ImportArgs),
    /// Measure the throughput, latency and CPU time of a cluster
    ///
    /// Uses only the bucket `gramme-bench-DURABILITY`, but its load slows down other clients. With --endpoint, the keys
    /// expire after one day, and the CPU time is that of the listed nodes.
    ///
    /// Needs the role admin.
    Bench(BenchArgs),
    /// Print the completion script for SHELL, for example `source <(gramme completions bash)`
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command to the directory DIR
    Man {
        /// The output directory
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "If a default port is in use, a random port replaces it. Set GRAMME_DEV_PORTS to a range such as 7000-7999 to \
        pick all unspecified ports from that range."
)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DevCommand>,
    /// The number of nodes in a new cluster (default: 3, or 2 per site or zone)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=200))]
    pub(crate) nodes: Option<u16>,
    /// The zones to divide the nodes among, such as north,south. With two zones, N, R and W are set so that
    /// both stay available during a network partition
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) zones: Vec<String>,
    /// The sites to divide the nodes among, such as north,south. Each has up to three replicas, and can serve alone
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "zones")]
    pub(crate) sites: Vec<String>,
    /// The cluster's directory; a cluster already in it is restarted (default: a temporary directory, deleted
    /// on exit)
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// The IP address of the cluster's HTTP and Redis ports, such as 0.0.0.0 in a container. Anyone who can
    /// reach it has full access until you add a user (default: 127.0.0.1)
    #[arg(long, value_name = "IP", env = "GRAMME_DEV_LISTEN")]
    pub(crate) listen: Option<std::net::IpAddr>,
    /// The first node's HTTP port; the other nodes use the following ports (default: 8098)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) http_port: Option<u16>,
    /// The first node's Redis port; the other nodes use the following ports (default: 6379)
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) redis_port: Option<u16>,
    /// The storage engine of a new cluster: fjall (Gramme's own LSM tree), sled or memory
    #[arg(long, default_value = "fjall")]
    pub(crate) engine: String,
    /// The number of worker threads per node (default: the CPU cores divided among the nodes)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) worker_threads: Option<u8>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Add a node to a running development cluster, and wait until it has received its partitions
    Add {
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
        /// The node's failure zone. The replicas of a key are spread across zones
        #[arg(long, default_value = "")]
        zone: String,
        /// The node's site, which is required if the cluster has sites. A new site gets one replica
        #[arg(long, default_value = "")]
        site: String,
        /// The node's capacity relative to the other nodes
        #[arg(long, default_value_t = DEFAULT_WEIGHT)]
        weight: u32,
    },
    /// Transfer a node's partitions to other nodes, remove the node and delete its directory
    Remove(DevNode),
    /// Kill a node's process with SIGKILL to simulate a crash
    Kill(DevNode),
    /// Restart a stopped node, and wait until the other nodes see it as alive
    Start(DevNode),
    /// Create a network partition between the given nodes and all other nodes
    ///
    /// Clients can still reach every node. Network partitions accumulate until you run `gramme dev heal`.
    Isolate {
        /// The nodes, sites or zones to isolate, such as `n3 n4` or `south`
        #[arg(required = true)]
        names: Vec<String>,
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// End all network partitions, and wait until the nodes have reconnected
    Heal {
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DevNode {
    /// The node's name, such as n4, or its ID
    pub(crate) node: String,
    /// The cluster's directory (default: the cluster that was started last)
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add the user NAME and print the secret, which cannot be shown again. Add the first user with --config
    Add {
        /// The user's name
        name: String,
        /// The user's role
        #[arg(long, value_parser = gramme_api::Role::ALL.map(gramme_api::Role::name), required = true)]
        role: Option<String>,
        /// A bucket, or a prefix such as 'session*', to restrict the user to. Can be repeated (default: all
        /// buckets)
        #[arg(long = "bucket", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        buckets: Vec<String>,
        /// The lifetime of the secret, such as 90d (default: never expires)
        #[arg(long, value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// A file that contains the secret, or - for standard input (default: generate and print a secret). The
        /// secret must be random, and have 32 to 256 printable ASCII characters
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
    },
    /// Replace the secret of the user NAME and print the new one. Without --keep-old, the old secret is rejected from
    /// then on, and its connections are closed
    RotateSecret {
        /// The user's name
        name: String,
        /// The user's new role (default: unchanged)
        #[arg(long, value_parser = gramme_api::Role::ALL.map(gramme_api::Role::name))]
        role: Option<String>,
        /// A bucket, or a prefix such as 'session*', to restrict the user to. Can be repeated (default:
        /// unchanged)
        #[arg(long = "bucket", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        buckets: Vec<String>,
        /// The lifetime of the new secret, such as 90d (default: it expires when the old secret would have)
        #[arg(long, value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// A file that contains the secret, or - for standard input (default: generate and print a secret). The
        /// secret must be random, and have 32 to 256 printable ASCII characters
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
        /// The time for which the old secret stays valid too, such as 1h
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep_old: Option<Duration>,
    },
    /// Change the role or the buckets of the user NAME, and keep its secret
    #[command(group(clap::ArgGroup::new("permissions").required(true).multiple(true)))]
    SetPermissions {
        /// The user's name
        name: String,
        /// The user's new role (default: unchanged)
        #[arg(long, group = "permissions", value_parser = gramme_api::Role::ALL.map(gramme_api::Role::name))]
        role: Option<String>,
        /// A bucket, or a prefix such as 'session*', to restrict the user to. Repeat it for each bucket, including those
        /// that the user is to keep (default: unchanged)
        #[arg(long = "bucket", value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), group = "permissions")]
        buckets: Vec<String>,
        /// Remove the restriction to buckets
        #[arg(long, group = "permissions", conflicts_with = "buckets")]
        all_buckets: bool,
    },
    /// List all users with their roles, buckets and expiry times
    List,
    /// Remove the user NAME. The user's secrets are rejected from then on, and their connections are closed
    Remove {
        /// The user's name
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    #[command(subcommand)]
    pub(crate) command: PlanCommand,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Print the response as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Bring the members, sites, zones, weights, number of replicas and default quorums to the state in a file
    ///
    /// Waits until all listed nodes have joined, commits the whole difference as one plan, and prints it. Removing a
    /// member needs --remove, and lowering the number of replicas needs --lower-replicas. No node is ever force-removed.
    /// You can safely repeat this command. It fails if other changes are staged on the node.
    Apply(ApplyArgs),
    /// Stage adding nodes that have joined, which assigns partitions to them
    Add {
        /// Each node's name, HTTP address, ID, or ID prefix of at least four digits
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// The nodes' failure zone, such as a rack or data center. The replicas of a key are spread across
        /// zones
        #[arg(long, default_value = "")]
        zone: String,
        /// The nodes' site, which is required if the cluster has sites
        #[arg(long, default_value = "")]
        site: String,
        /// Each node's capacity relative to the other nodes
        #[arg(long, default_value_t = DEFAULT_WEIGHT)]
        weight: u32,
    },
    /// Stage removing nodes after they have transferred all their partitions
    Remove {
        /// Each node's name, HTTP address, ID, or ID prefix of at least four digits
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Stage removing unreachable nodes that are permanently lost
    ///
    /// Other nodes take over their partitions. Writes that only these nodes stored are lost, and the cluster
    /// never accepts the nodes again. Do not use this command during a network partition.
    ForceRemove {
        /// Each node's name, HTTP address, ID, or ID prefix of at least four digits
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    #[command(flatten)]
    Change(Change),
    /// Show the staged changes and their effect
    Show,
    /// Commit the staged changes and start the partition transfers
    ///
    /// Commits only the plan that you have reviewed. Without --id, shows the staged plan and its ID, and fails.
    Commit {
        /// The plan's ID, as printed by `gramme plan show` and by the commands that stage changes
        #[arg(long)]
        id: Option<String>,
    },
    /// Discard the staged changes
    ///
    /// After a commit with an unknown outcome, either ensures that it never takes effect or reports that it
    /// did.
    Abort,
    /// Recover a cluster that has permanently lost its voting majority
    ///
    /// Use this command only if the remaining members are not a majority, or have lost their votes with their
    /// disks. Acknowledged writes can be lost, and the cluster never accepts the lost members again.
    UnsafeRecover {
        /// The permanently lost members, if any, by name, HTTP address or ID
        lost: Vec<String>,
        /// Perform the recovery and lose the data that only these members had (default: only show what would
        /// be lost)
        #[arg(long)]
        accept_data_loss: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// A TOML file with `replicas = N` or a table `[sites]`, and a table `[members]` of entries such as
    /// `n1 = { zone = "a", weight = 100 }`, or - for standard input
    pub(crate) file: PathBuf,
    /// Allow removing this member, which the file no longer lists, by name or ID. It transfers its partitions and
    /// leaves permanently. Repeat the option for each member
    #[arg(long, value_name = "NODE")]
    pub(crate) remove: Vec<String>,
    /// Allow lowering the number of replicas to N, the value in the file or the sum of its sites
    #[arg(long, value_name = "N")]
    pub(crate) lower_replicas: Option<u8>,
    /// Allow this site to lose all its replicas, so that it can no longer serve alone. Repeat the option for each site
    #[arg(long, value_name = "SITE")]
    pub(crate) dependent_site: Vec<String>,
    /// Show the difference without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The maximum time to wait for nodes and for earlier transfers
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct TransfersArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Refresh every second until all transfers have finished
    #[arg(long)]
    pub(crate) watch: bool,
    /// Cancel the transfers. Partitions that are still being copied return to their previous owners
    #[arg(long, conflicts_with = "watch")]
    pub(crate) cancel: bool,
    /// Pause copying to new owners; they still receive new writes
    #[arg(long, conflicts_with_all = ["watch", "cancel"])]
    pub(crate) pause: bool,
    /// Resume copying to new owners
    #[arg(long, conflicts_with_all = ["watch", "cancel", "pause"])]
    pub(crate) resume: bool,
    /// Set every node's rate limit for transfers, recovery and other background work, in MiB per second. With
    /// `default`, each node uses its own `background_max_mib_per_sec` again
    #[arg(long, value_name = "MIB_PER_SEC", value_parser = parse_rate_limit)]
    #[arg(conflicts_with_all = ["cancel", "pause", "resume"])]
    pub(crate) limit: Option<RateLimit>,
    /// Print the response as JSON
    #[arg(long, conflicts_with_all = ["watch", "cancel"])]
    pub(crate) json: bool,
}

/// The value of `gramme transfers --limit`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RateLimit {
    Default,
    MibPerSec(u32),
}

fn parse_rate_limit(text: &str) -> Result<RateLimit, String> {
    match text.parse() {
        Ok(limit @ 1..=MAX_BACKGROUND_MIB_PER_SEC) => Ok(RateLimit::MibPerSec(limit)),
        _ if text == "default" => Ok(RateLimit::Default),
        _ => Err(format!("expected MiB per second from 1 to {MAX_BACKGROUND_MIB_PER_SEC}, or `default`")),
    }
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The node's configuration file
    #[arg(long, default_value = "gramme.toml")]
    pub(crate) config: PathBuf,
    /// The cluster's name (default: a random name)
    #[arg(long)]
    pub(crate) cluster: Option<String>,
    /// The initial number of partitions: a power of two from 64 to 65536
    #[arg(long, default_value_t = DEFAULT_PARTITIONS, value_parser = clap::value_parser!(u32).range(64..=1 << 16))]
    pub(crate) partitions: u32,
    /// The node's failure zone, such as a rack or data center. The replicas of a key are spread across zones
    #[arg(long, default_value = "")]
    pub(crate) zone: String,
    /// The node's capacity relative to nodes that join later
    #[arg(long, default_value_t = DEFAULT_WEIGHT, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) weight: u32,
}

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    pub(crate) command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create and print a join token for `gramme join`. Run this on a running node that has the CA key
    Create {
        /// The lifetime of the join token, such as 30m or 2h
        #[arg(long, default_value = "1h", value_parser = parse_duration)]
        ttl: Duration,
        /// The maximum number of nodes that can join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        max_uses: u32,
        /// Do not give the CA key to the new node. It then cannot create join tokens or renew its own
        /// certificate
        #[arg(long)]
        no_ca_key: bool,
        /// The running node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The join token from `gramme token create`, or - to read it from standard input and keep it out of `ps`
    pub(crate) token: String,
    /// The new node's configuration file
    #[arg(long, default_value = "gramme.toml")]
    pub(crate) config: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    #[command(subcommand)]
    pub(crate) command: CertificateCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Show the node ID, cluster and expiry time of a node's certificate, or the role and buckets of a client's
    Show {
        /// A directory from `gramme certificate issue-client`, to show that certificate instead of the node's
        #[arg(long, value_name = "DIR", conflicts_with = "config")]
        client: Option<PathBuf>,
        /// The node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
    /// Print the CA certificate that clients use to verify the nodes
    ShowCa {
        /// The configuration file of any node
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
    /// Renew a node's certificate now. Running nodes that have the CA key renew automatically before expiry
    Renew {
        /// A join token, if this node does not have the CA key. The node that created the token signs the
        /// certificate
        #[arg(long)]
        token: Option<String>,
        /// The node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
    /// Replace the cluster's CA, for example after its key was compromised, and print the remaining steps
    RotateCa {
        /// The node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
        /// Stop trusting the old CA. Run this on each node after all nodes have renewed their certificates
        #[arg(long)]
        finish: bool,
    },
    /// Issue a certificate for a native client. This requires the CA key
    IssueClient {
        /// The client's name. A revoked name stays revoked, so nodes also reject new certificates with it
        name: String,
        /// The client's role
        #[arg(long, value_parser = gramme_api::Role::ALL.map(gramme_api::Role::name))]
        role: String,
        /// A bucket, or a prefix such as 'session*', to restrict the client to. Can be repeated (default: all
        /// buckets)
        #[arg(long = "bucket", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        buckets: Vec<String>,
        /// The lifetime of the certificate, such as 30d
        #[arg(long, default_value = "365d", value_parser = parse_duration)]
        ttl: Duration,
        /// The output directory for `client.pem`, `client.key` and `ca.pem`
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// The configuration file of a node that has the CA key
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
}

/// Arguments of `gramme node`.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node's configuration file
    #[arg(long, default_value = "gramme.toml")]
    pub config: PathBuf,
    /// A setting that overrides the configuration file and the environment. Can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Allow HTTP requests from other machines without TLS, and without authentication while there are no
    /// users
    #[arg(long)]
    pub insecure_http: bool,
    /// Start with an empty store after a disk loss, and recover the data from other nodes. Fails if a store
    /// exists
    #[arg(long)]
    pub lost_disk: bool,
    /// Give up the blocks of the store that the disk cannot read, even if no other node has their data. Use this for one
    /// start only
    #[arg(long)]
    pub discard_unreadable: bool,
    /// A file for which the other owners have agreed to `--discard-unreadable`. A node passes this to itself
    #[arg(long, hide = true)]
    pub discard_unreadable_file: Vec<PathBuf>,
    /// Start a force-removed node so that you can back up its data with `gramme backup --partial`
    #[arg(long)]
    pub rescue: bool,
    /// An additional address at which to look for other nodes, if their addresses have changed. Can be
    /// repeated
    #[arg(long = "seed", value_name = "HOST:PORT")]
    pub seeds: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Refresh every second until interrupted
    #[arg(long, conflicts_with = "json")]
    pub(crate) watch: bool,
    /// Print nothing, and exit with 0 if the node is a good place to send requests. For readiness probes
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(crate) ready: bool,
    /// Wait until the cluster is healthy. Use this before you stop, upgrade or replace the next node
    #[arg(long, conflicts_with_all = ["json", "watch", "ready"])]
    pub(crate) wait: bool,
    /// Print the status as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LastBackupArgs {
    /// The only location to which the options apply, as this command lists it
    pub(crate) location: Option<String>,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Set the maximum age, such as 3h for hourly or 8d for weekly backups. It is 36h in a new cluster
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_age: Option<Duration>,
    /// Forget the last backup, which turns the warning off until the next one. No backup is deleted
    #[arg(long)]
    pub(crate) forget: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AcceptDataLossArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Show what would be lost without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EraseDeletedArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// The name, HTTP address or ID of a member whose files to erase. Can be repeated (default: all members)
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) members: Vec<String>,
    /// Print the result as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn cli_definition_is_valid() {
        super::Cli::command().debug_assert();
    }

    /// A failure of the first change would leave the second undone.
    #[test]
    fn transfers_makes_one_change_at_a_time() {
        let parsed =
            super::Cli::command().try_get_matches_from(["gramme", "transfers", "--limit", "7", "--pause"]);
        assert_eq!(parsed.unwrap_err().kind(), clap::error::ErrorKind::ArgumentConflict);
    }
}
