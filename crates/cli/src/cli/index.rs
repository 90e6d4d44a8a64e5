//! The arguments of `gramme index`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use gramme_admin::index::{FieldBody, index_path};
use gramme_object::BucketType;

use super::Endpoint;
use super::names::{TypeArg, type_parser};
use super::time::parse_timeout;

#[derive(Debug, Args)]
pub(crate) struct IndexArgs {
    #[command(subcommand)]
    pub(crate) command: IndexCommand,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
pub(crate) enum IndexCommand {
    /// Create an index on fields of JSON values or Redis hashes, and wait until it can be queried
    ///
    /// The nodes index the existing keys in the background, and continue if you press Ctrl-C. You can safely repeat this
    /// command. Exits with 4 if the index exists with another definition.
    ///
    /// Needs the role admin.
    #[command(after_help = "\
Examples:
  gramme index create users by-email --field email
  gramme index create orders by-status --field status --field price.total:number
  gramme index create 0 by-age --prefix user: --field age:number")]
    Create(CreateIndexArgs),
    /// List the indexes with their definitions and states
    ///
    /// SKIPPED estimates the number of values that are not JSON, or whose field has another type or too many elements.
    /// The option --skipped of a query lists their keys.
    ///
    /// Needs the role read.
    List(ListIndexesArgs),
    /// Print the keys whose indexed fields meet the conditions, ordered by those fields
    ///
    /// Each line has the value of each field and then the key, separated by tabs. The bounds apply to the first field
    /// without --eq. Keys that are not printable text or contain `%` are percent-encoded.
    ///
    /// Needs the role read.
    #[command(after_help = "\
Examples:
  gramme index query users by-email --eq ann@example.com --values
  gramme index query orders by-status --eq open --gte 100 --reverse --limit 50
  gramme index query 0 by-age --gte 30 --lt 40")]
    Query(Box<QueryIndexArgs>),
    /// Drop an index. The keys are not changed
    ///
    /// Needs the role admin.
    Drop(IndexNameArgs),
}

#[derive(Debug, Args)]
pub(crate) struct IndexNameArgs {
    /// The bucket, or the number of a Redis database
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) bucket: String,
    /// The name of the index
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) type_arg: TypeArg,
}

impl IndexNameArgs {
    /// Returns the URL path of the index.
    pub(crate) fn path(&self) -> String {
        index_path(self.type_arg.of(&self.bucket).name(), self.bucket.as_bytes(), &self.name)
    }
}

#[derive(Debug, Args)]
pub(crate) struct CreateIndexArgs {
    #[command(flatten)]
    pub(crate) index: IndexNameArgs,
    /// A dotted path in a JSON value, or a field of a hash. TYPE is string (the default) or number. Repeat it for a
    /// second field
    #[arg(long = "field", value_name = "FIELD[:TYPE]", required = true)]
    pub(crate) fields: Vec<FieldBody>,
    /// Index only the keys that start with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// Index each key group separately, so that a query contacts only the owners of one group
    #[arg(long)]
    pub(crate) per_group: bool,
    /// Exit without waiting until the index can be queried
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ListIndexesArgs {
    /// List only the indexes of the buckets with this name
    pub(crate) bucket: Option<String>,
    /// List only the indexes of this bucket type (default: all types)
    #[arg(long = "type", value_name = "TYPE", value_parser = type_parser())]
    pub(crate) bucket_type: Option<BucketType>,
    /// Print the indexes as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct QueryIndexArgs {
    #[command(flatten)]
    pub(crate) index: IndexNameArgs,
    /// The value of the first field. Repeat it for the second field
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) eq: Vec<String>,
    /// The exclusive lower bound
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) gt: Option<String>,
    /// The inclusive lower bound
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) gte: Option<String>,
    /// The exclusive upper bound
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) lt: Option<String>,
    /// The inclusive upper bound
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) lte: Option<String>,
    /// The prefix that a string field must start with
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) starts_with: Option<String>,
    /// The key group to query. Required if the index was created with --per-group
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) group: Option<String>,
    /// Print the keys that are not indexed completely, and that other queries can therefore miss
    #[arg(long, conflicts_with_all = ["eq", "gt", "gte", "lt", "lte", "starts_with", "group"])]
    pub(crate) skipped: bool,
    /// Print the items in descending order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Print a tab and the value after each key, one line per sibling
    #[arg(long)]
    pub(crate) values: bool,
    /// The maximum number of items to print (default: all)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: Option<u32>,
    /// Continue an earlier query from the cursor that it printed
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    pub(crate) after: Option<String>,
    /// Print each item as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// The timeout for each page of up to 1,000 items
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub(crate) timeout: u32,
}
