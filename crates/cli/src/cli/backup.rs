//! The arguments of `gramme backup` and `gramme restore`.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use gramme_admin::backup::Existing;
use gramme_backup::{Name, Recipient};
use gramme_object::{BucketType, Key, REDIS_DATABASES};

use super::Endpoint;
use super::names::type_parser;
use super::time::{PastTime, parse_duration, parse_past_time, parse_retention};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("inspect").conflicts_with_all(["create", "keep", "recipient", "full", "partial", "max_wait"])))]
pub(crate) struct BackupArgs {
    /// A directory, or s3://BUCKET/PATH with the credentials in the AWS_* variables
    pub(crate) location: String,
    /// Create LOCATION if it contains no backup yet
    #[arg(long)]
    pub(crate) create: bool,
    /// After a complete backup, remove those that are not needed to go back this far, such as 30d (default: keep all)
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    pub(crate) keep: Option<Duration>,
    /// Encrypt the backup to this public key from `age-keygen`. Repeat it for several keys
    #[arg(long, value_name = "KEY")]
    pub(crate) recipient: Vec<Recipient>,
    /// Store all keys again, instead of only those that have changed
    #[arg(long)]
    pub(crate) full: bool,
    /// Back up all readable data even if some keys have no quorum
    #[arg(long)]
    pub(crate) partial: bool,
    /// How long to wait for a node that is down or recovering, or for hinted handoff, before taking an incomplete backup
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "30m")]
    pub(crate) max_wait: Duration,
    /// List the backups in LOCATION instead of taking one
    #[arg(long, group = "inspect")]
    pub(crate) list: bool,
    /// With --list, print JSON
    #[arg(long, requires = "list", conflicts_with = "verify")]
    pub(crate) json: bool,
    /// Verify the checksums of the backups in LOCATION instead of taking one
    #[arg(long, group = "inspect")]
    pub(crate) verify: bool,
    /// With --verify, verify only this backup
    #[arg(long, requires = "verify", conflicts_with = "list")]
    pub(crate) name: Option<Name>,
    /// With --verify, also decrypt the backups with the private keys in this file
    #[arg(long, value_name = "FILE", requires = "verify", conflicts_with = "list")]
    pub(crate) identity: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

// The backup of a location that a command reads. A doc comment would replace the help text of the command.
#[derive(Debug, Args)]
#[group(requires = "location")]
pub(crate) struct BackupChoice {
    /// Read the backup with this name (default: the newest)
    #[arg(long)]
    pub(crate) name: Option<Name>,
    /// Read the newest backup that had finished at this time, such as 2030-01-31T12:00:00Z, or this long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_past_time, conflicts_with = "name")]
    pub(crate) at: Option<PastTime>,
    /// Read the backup even if it may lack acknowledged writes
    #[arg(long)]
    pub(crate) allow_incomplete: bool,
    /// The file with the private key of an encrypted backup
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// A directory, or s3://BUCKET/PATH with the credentials in the AWS_* variables
    pub(crate) location: String,
    #[command(flatten)]
    pub(crate) backup: BackupChoice,
    #[command(flatten)]
    pub(crate) selection: Selection,
    /// What to do with a key that has another value
    #[arg(long, value_enum, default_value_t)]
    pub(crate) existing: Existing,
    /// Proceed although nodes are unreachable. The writes that only they have may then be replaced
    #[arg(long)]
    pub(crate) allow_unreachable: bool,
    /// Also set the properties that the selected buckets and bucket types had in the backup, and create their missing indexes
    #[arg(long)]
    pub(crate) properties: bool,
    /// Also add the backup's users that the cluster lacks, including removed ones. With --dry-run, list the backup's users
    #[arg(long)]
    pub(crate) users: bool,
    /// Count the keys that would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

// The keys to restore, which must match all given options. A doc comment would replace the help text of the command.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Restore only this Redis database, including its strict keys
    #[arg(long, value_name = "NUMBER", value_parser = parse_database, conflicts_with_all = ["bucket_type", "bucket"])]
    db: Option<String>,
    /// Restore only buckets of this type (default: the same as for `gramme get` if a bucket is named, or else all types)
    #[arg(long = "type", value_name = "TYPE", value_parser = type_parser())]
    pub(crate) bucket_type: Option<BucketType>,
    /// Restore only this bucket
    #[arg(long)]
    bucket: Option<OsString>,
    /// Restore only the keys that start with this prefix
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Restore only this key, which can have the form BUCKET/KEY without --bucket and --db. Repeat it for several keys
    #[arg(long)]
    pub(crate) key: Vec<OsString>,
    /// Restore all keys, even if the cluster has data
    #[arg(long, conflicts_with_all = ["db", "bucket_type", "bucket", "prefix", "key"])]
    pub(crate) all: bool,
    /// Restore no keys, but only what --properties and --users select
    #[arg(long, conflicts_with_all = ["all", "prefix", "key"])]
    pub(crate) no_keys: bool,
}

impl Selection {
    /// Returns `true` if no option excludes any key.
    pub(crate) fn is_everything(&self) -> bool {
        let has_no_names = self.bucket().is_none() && self.prefix.is_none() && self.key.is_empty();
        has_no_names && self.bucket_type.is_none() && !self.no_keys
    }

    /// Returns bytes that are equal for equal selections, or `None` if all keys are selected.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let keys: BTreeSet<&[u8]> = self.key.iter().map(|key| key.as_bytes()).collect();
        let options =
            serde_json::json!([self.bucket_type.map(BucketType::name), self.bucket(), self.prefix, keys]);
        (!self.is_everything()).then(|| options.to_string().into_bytes())
    }

    /// Returns the buckets that the options name, or `None` if any bucket can be selected.
    pub(crate) fn named_buckets(&self) -> Option<Vec<&[u8]>> {
        match self.bucket() {
            Some(bucket) => Some(vec![bucket]),
            None if self.key.is_empty() => None,
            None => self.key.iter().map(|argument| self.split_key(argument).0).collect(),
        }
    }

    /// Returns the buckets that the options name without a type.
    pub(crate) fn untyped_buckets(&self) -> Vec<&[u8]> {
        if self.bucket_type.is_some() || self.db.is_some() {
            return Vec::new();
        }
        let of_keys = self.key.iter().filter_map(|argument| self.split_key(argument).0);
        self.bucket().into_iter().chain(of_keys).collect()
    }

    /// Returns `true` if the options select keys of this bucket.
    pub(crate) fn has_bucket(&self, stored_type: &str, bucket: &[u8]) -> bool {
        match self.named_buckets() {
            Some(named) => named.into_iter().any(|name| self.matches(Some(name), stored_type, bucket)),
            None => self.matches(None, stored_type, bucket),
        }
    }

    /// Returns `true` if `argument`, a value of `--key`, names `key`.
    pub(crate) fn is_name_of(&self, argument: &OsStr, key: &Key) -> bool {
        let (bucket, name) = self.split_key(argument);
        name == key.key() && self.matches(bucket, key.bucket_type(), key.bucket())
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.matches(self.bucket(), key.bucket_type(), key.bucket())
            && self.prefix.as_ref().is_none_or(|prefix| key.key().starts_with(prefix.as_bytes()))
            && (self.key.is_empty() || self.key.iter().any(|only| self.is_name_of(only, key)))
    }

    /// Returns `true` if a stored bucket has the selected type, and is the `named` one if there is one.
    fn matches(&self, named: Option<&[u8]>, stored_type: &str, bucket: &[u8]) -> bool {
        let bucket_type = self.bucket_type.or_else(|| named.map(BucketType::implied_by));
        named.is_none_or(|name| name == bucket)
            && bucket_type.is_none_or(|only| only.includes(stored_type, bucket))
    }

    /// Returns the bucket, if any, and the key that a value of `--key` names.
    fn split_key<'a>(&'a self, argument: &'a OsStr) -> (Option<&'a [u8]>, &'a [u8]) {
        let name = argument.as_bytes();
        match (self.bucket(), name.iter().position(|byte| *byte == b'/')) {
            (None, Some(at)) => (Some(&name[..at]), &name[at + 1..]),
            (bucket, _) => (bucket, name),
        }
    }

    /// Returns the value of `--db` or `--bucket`.
    fn bucket(&self) -> Option<&[u8]> {
        self.db.as_ref().map(String::as_bytes).or(self.bucket.as_deref().map(OsStrExt::as_bytes))
    }
}

/// Parses the number of a Redis database, which is also the name of its buckets.
fn parse_database(text: &str) -> Result<String, &'static str> {
    if REDIS_DATABASES.contains(&text) { Ok(text.to_owned()) } else { Err("expected a number from 0 to 15") }
}
