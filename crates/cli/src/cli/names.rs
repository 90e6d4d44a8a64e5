//! The arguments that name buckets and keys, which have the same meaning in all commands.

use std::fmt;
use std::str::FromStr;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use gramme_admin::sanitize::encode_segment;
use gramme_object::BucketType;

pub(super) fn type_parser() -> impl TypedValueParser<Value = BucketType> {
    let all = || BucketType::ALL.iter().copied();
    PossibleValuesParser::new(all().map(BucketType::name))
        .try_map(move |name| all().find(|known| known.name() == name).ok_or("unknown bucket type"))
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TypeArg {
    /// The bucket type (default: `redis` for the Redis databases 0 to 15, and `default` for other buckets)
    #[arg(id = "bucket_type", long = "type", value_name = "TYPE", value_parser = type_parser())]
    pub(crate) given: Option<BucketType>,
}

impl TypeArg {
    pub(crate) fn of(self, bucket: &str) -> BucketType {
        self.given.unwrap_or_else(|| BucketType::implied_by(bucket.as_bytes()))
    }

    /// Returns the URL path of `bucket`.
    pub(crate) fn path(self, bucket: &str) -> String {
        format!("/types/{}/buckets/{}", self.of(bucket), encode_segment(bucket.as_bytes()))
    }
}

/// An argument of the form `BUCKET/KEY`.
#[derive(Clone, Debug)]
pub(crate) struct BucketKey {
    pub(crate) bucket: String,
    pub(crate) key: String,
}

impl FromStr for BucketKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('/') {
            None => Err(format!("expected BUCKET/KEY, such as 0/{text} for a key of Redis database 0")),
            Some(("", _) | (_, "")) => Err("bucket and key must not be empty".to_owned()),
            Some((bucket, key)) => Ok(Self { bucket: bucket.to_owned(), key: key.to_owned() }),
        }
    }
}

impl fmt::Display for BucketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket, self.key)
    }
}

#[derive(Clone, Debug, Args)]
pub(crate) struct KeyName {
    /// The bucket or Redis database, and the key, separated by the first slash
    #[arg(value_name = "BUCKET/KEY")]
    pub(crate) path: BucketKey,
    #[command(flatten)]
    pub(crate) type_arg: TypeArg,
    /// Use the plain key that a change of the database's `strict_keys` has hidden
    #[arg(long)]
    pub(crate) hidden: bool,
}

impl KeyName {
    pub(crate) fn bucket_type(&self) -> BucketType {
        self.type_arg.of(&self.path.bucket)
    }
}

/// Formats the name with its type, so that it selects the same key in a suggested command.
impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.type_arg.given {
            Some(bucket_type) => write!(f, "{} --type {bucket_type}", self.path),
            None => self.path.fmt(f),
        }
    }
}
