//! The loads of the `gramme` command.

use super::super::definition::{Action, Load, Scope};
use super::super::fixture::Fixture::{self, Database, Document, Group, Nothing, Object};

const fn part(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Part, fixture, Action::Cli(template))
}

const fn whole(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Whole, fixture, Action::Cli(template))
}

#[rustfmt::skip]
pub(super) static LOADS: &[Load] = &[
    whole(Object, "get --type $type $bucket/$key"),
    whole(Object, "put --type $type $bucket/$key $value"),
    part(Object, "touch --type $type $bucket/$key --expires 1d"),
    whole(Object, "delete --type $type $bucket/$key").refill(),
    whole(Object, "explain --type $type $bucket/$key"),
    whole(Group, "keys --type $type $bucket --prefix $group/ --after $key --limit 10").note("of a group").keys(11),
    part(Document, "index query --type $type $bucket rank --eq $rank").note("query"),
    whole(Database, "keys --type $type $bucket"),
    whole(Database, "buckets"),
    whole(Database, "export --type $type $bucket"),
    whole(Database, "backup --create $directory"),
    whole(Nothing, "props --type $type $bucket"),
    whole(Nothing, "status --ready").note("--ready"),
];
