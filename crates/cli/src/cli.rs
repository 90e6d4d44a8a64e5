//! The command line's arguments and their help texts.

mod endpoint;
mod keys;
mod time;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use gramme_admin::ring_change::{Change, DEFAULT_WEIGHT};
use gramme_config::bootstrap::DEFAULT_PARTITIONS;

pub(crate) use endpoint::Endpoint;
pub(crate) use keys::*;
pub(crate) use time::parse_duration;

/// Gramme: a leaderless, always-writable, replicated key-value store.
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
  6  outcome unknown; the command may have taken effect, fully or in part";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a local test cluster and run it
    Dev(DevArgs),
    /// Create a cluster with one node
    Init(InitArgs),
    /// Create tokens with which other nodes can join
    Token(TokenArgs),
    /// Join a cluster with a token; the node owns no partitions until `gramme plan add`
    Join(JoinArgs),
    /// Run one node
    Node(NodeArgs),
    /// Show, renew or issue certificates, or rotate the certificate authority
    Certificate(CertificateArgs),
    /// Read a key
    Get(GetArgs),
    /// Write a key
    Put(PutArgs),
    /// Change when a key's value expires, without sending the value again
    Touch(TouchArgs),
    /// Delete a key
    Delete(DeleteArgs),
    /// Print the keys of a bucket, one per line. Unless they are of one group, this reads all data of the cluster
    Keys(KeysArgs),
    /// Print the buckets that have keys, one per line. This reads all data of the cluster
    Buckets(BucketsArgs),
    /// Show the properties of a bucket, and set some of them
    Props(PropsArgs),
    /// Show whether all is well, and every node
    Status(StatusArgs),
    /// Show what each node stores for a key
    Explain(ExplainArgs),
    /// Accept the loss of a node's data, so that the node counts towards quorums again
    AcceptDataLoss(AcceptDataLossArgs),
    /// Add, list and remove users of the cluster
    User(UserArgs),
    /// Stage a change of members or replicas, review it, and commit it
    Plan(PlanArgs),
    /// Show partitions that are moving to new owners
    Transfers(TransfersArgs),
    /// Back up the cluster to a directory; an existing backup there is updated
    Backup(BackupArgs),
    /// Write a backup into a cluster of any size
    Restore(RestoreArgs),
    /// Print every value as a line of JSON
    Export(ExportArgs),
    /// Write values from lines of JSON
    Import(ImportArgs),
    /// Generate load on a cluster and measure it
    Bench(BenchArgs),
    /// Print a script that completes commands: source it, or save it where the shell looks for such scripts
    Completions { shell: clap_complete::Shell },
    /// Write a man page for each command into a directory
    Man { dir: PathBuf },
}

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Ports that are not named are picked from GRAMME_DEV_PORTS, such as 7000-7999."
)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DevCommand>,
    /// How many nodes to create (default: 3, or 2 in each zone)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=200))]
    pub(crate) nodes: Option<u16>,
    /// Divide the nodes among these zones, for example north,south. Two zones both go on during a cut
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) zones: Vec<String>,
    /// The cluster's directory (default: a temporary directory, deleted at the end)
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// The first node's HTTP port; the other nodes use the ports after it
    #[arg(long)]
    pub(crate) http_port: Option<u16>,
    /// The same for Redis clients
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) redis_port: Option<u16>,
    /// The storage engine of a new cluster: fjall, sled or memory
    #[arg(long, default_value = "fjall")]
    pub(crate) engine: String,
    /// The number of worker threads of each node (default: the nodes share the cores)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) worker_threads: Option<u8>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Add a node to a running cluster of `gramme dev`, and wait until its partitions have arrived
    Add {
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
        /// The node's failure zone: replicas of a key are spread over zones
        #[arg(long, default_value = "")]
        zone: String,
        /// The node's capacity relative to the other nodes
        #[arg(long, default_value_t = DEFAULT_WEIGHT)]
        weight: u32,
    },
    /// Move all partitions away from a node, then remove it
    Remove(DevNode),
    /// Kill a node's process, as if its machine had lost power
    Kill(DevNode),
    /// Start a node's process again
    Start(DevNode),
    /// Cut the network between these nodes and all others. Clients still reach every node
    Isolate {
        /// Nodes or zones, for example n3 n4, or south
        #[arg(required = true)]
        names: Vec<String>,
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// End all cuts
    Heal {
        /// The cluster's directory (default: the cluster that was started last)
        #[arg(long)]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DevNode {
    /// The node's name, for example n4, or its id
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
    /// Add a user, and print the secret, which cannot be shown again
    Add {
        name: String,
        /// What the user may do: read, write, or everything
        #[arg(long, value_parser = ["read", "write", "admin"], required = true)]
        role: Option<String>,
        /// Only for this bucket, or for all whose names begin like this: 'session*'. May be repeated
        #[arg(long = "bucket", value_name = "NAME")]
        buckets: Vec<String>,
        /// How long the secret is valid, for example 90d (default: for ever)
        #[arg(long, value_parser = parse_duration)]
        ttl: Option<Duration>,
    },
    /// Replace a user's secret, and print the new one. The old secret is rejected from now on
    RotateSecret {
        name: String,
        /// The user's new role (default: unchanged)
        #[arg(long, value_parser = ["read", "write", "admin"])]
        role: Option<String>,
        /// Restrict the user to this bucket, or to a prefix such as 'session*'. May be repeated (default: unchanged)
        #[arg(long = "bucket", value_name = "NAME")]
        buckets: Vec<String>,
        /// How long the new secret is valid, for example 90d (default: it expires when the old one would have)
        #[arg(long, value_parser = parse_duration)]
        ttl: Option<Duration>,
    },
    /// List all users
    List,
    /// Remove a user, whose secret is refused from now on
    Remove { name: String },
}

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    #[command(subcommand)]
    pub(crate) command: PlanCommand,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Print the node's JSON answer
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    #[command(flatten)]
    Change(Change),
    /// Show the staged changes and their effect
    Show,
    /// Commit the staged changes
    Commit,
    /// Discard the staged changes. After an uncertain commit, make sure that they do not take effect, or say that they did
    Abort,
    /// Continue without members that are lost for good, when the remaining members are no majority, or have lost their votes
    /// with their disks
    UnsafeRecover {
        /// The lost members, if any, by name, address or id
        lost: Vec<String>,
        /// Accept the loss of data that only these members had; without this option, only show what would be lost
        #[arg(long)]
        accept_data_loss: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TransfersArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Repeat every second until nothing moves
    #[arg(long)]
    pub(crate) watch: bool,
    /// Stop copying partitions: those that are not complete go back to their old owners
    #[arg(long, conflicts_with = "watch")]
    pub(crate) cancel: bool,
    /// Pause copying to new owners; they still receive new writes
    #[arg(long, conflicts_with_all = ["watch", "cancel"])]
    pub(crate) pause: bool,
    /// Resume copying to new owners
    #[arg(long, conflicts_with_all = ["watch", "cancel", "pause"])]
    pub(crate) resume: bool,
    /// Print the node's JSON answer
    #[arg(long, conflicts_with_all = ["watch", "cancel"])]
    pub(crate) json: bool,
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
    /// The node's failure zone, for example a rack or a room: replicas of a key are spread over zones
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
    /// Create a token with which a node can join. Run this on the machine of a running node
    Create {
        /// How long the token is valid, for example 30m or 2h
        #[arg(long, default_value = "1h", value_parser = parse_duration)]
        ttl: Duration,
        /// How many nodes may join with it
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        max_uses: u32,
        /// Keep the key of the cluster's authority from the new node, so that it cannot let others join
        #[arg(long)]
        no_ca_key: bool,
        /// The running node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The token that `gramme token create` printed, or - to read it from standard input, hidden from other users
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
    /// Show which node a certificate belongs to, and when it expires
    Show {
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
    /// Renew a node's certificate now; running nodes renew theirs automatically before it expires
    Renew {
        /// Let the node that made this token sign the certificate, because this node lacks the authority's key
        #[arg(long)]
        token: Option<String>,
        /// The node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
    /// Give the cluster another certificate authority, because the old one's key may be in the wrong hands
    RotateCa {
        /// The node's configuration file
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
        /// Trust only the new authority from now on, once all nodes have renewed their certificates
        #[arg(long)]
        finish: bool,
    },
    /// Issue a certificate for a native client
    IssueClient {
        /// The client's name
        name: String,
        /// How long the certificate is valid, for example 30d
        #[arg(long, default_value = "365d", value_parser = parse_duration)]
        ttl: Duration,
        /// The directory for the certificate, its key and the cluster's CA certificate
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// The configuration file of any node
        #[arg(long, default_value = "gramme.toml")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node's configuration file
    #[arg(long, default_value = "gramme.toml")]
    pub config: PathBuf,
    /// Override a setting of the file; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Let HTTP listen on an address that other machines can reach, without encryption or passwords
    #[arg(long)]
    pub insecure_http: bool,
    /// Start with an empty store because the disk was lost; the other nodes restore the data
    #[arg(long)]
    pub lost_disk: bool,
    /// Run although the cluster has given this node up, so that `gramme backup --partial` can save what only it has
    #[arg(long)]
    pub rescue: bool,
    /// Also look for the other nodes at this address, if they have moved since this one last heard of them; may be repeated
    #[arg(long = "seed", value_name = "HOST:PORT")]
    pub seeds: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Repeat every second until interrupted
    #[arg(long, conflicts_with = "json")]
    pub(crate) watch: bool,
    /// Print nothing, and succeed if the node can serve all keys now and its copies count: for health checks
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(crate) ready: bool,
    /// Wait until all is well: before you stop the next node, or replace its disk
    #[arg(long, conflicts_with_all = ["json", "watch", "ready"])]
    pub(crate) wait: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AcceptDataLossArgs {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Show what would be lost, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn cli_definition_is_valid() {
        super::Cli::command().debug_assert();
    }
}
