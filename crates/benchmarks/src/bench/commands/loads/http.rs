//! The loads of the HTTP API.

use super::super::definition::{Action, Load, Scope};
use super::super::fixture::Fixture::{
    self, Counter, Database, Document, Group, Hash, Lww, Message, Nothing, Object, Set, SortedSet, Strict,
};

const fn part(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Part, fixture, Action::Http(template))
}

const fn whole(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Whole, fixture, Action::Http(template))
}

#[rustfmt::skip]
pub(super) static LOADS: &[Load] = &[
    whole(Object, "GET $path"),
    part(Object, "HEAD $path"),
    whole(Object, "GET $path; GET $path if-none-match:$tag").note("with If-None-Match"),
    whole(Object, "GET $path; PUT $path x-gramme-context:$context $value").note("with a context"),
    whole(Object, "PUT $path if-match:* $value").note("with If-Match"),
    part(Object, "PUT $path?touch=true x-gramme-expires:86400").note("to touch"),
    whole(Object, "DELETE $path").refill(),
    whole(Message, "POST /buckets/generated/keys $value").note("of a new key"),
    whole(Lww, "PUT $path $value").note("with last-write-wins"),
    whole(Lww, "GET $path; PUT $path $value; GET $path?wait=5000 if-none-match:$tag").note("of a watch"),
    whole(Strict, "GET $path").note("of a strict key"),
    whole(Strict, "GET $path; PUT $path if-match:$tag $value").note("of a strict key"),

    whole(Group, "GET $bucket_path/keys?prefix=$group/&after=$key&limit=10").note("of 10 keys of a group").keys(11),
    part(Document, "GET $bucket_path/indexes/rank/keys?eq=$rank").note("of an index term"),
    whole(Document, "GET $bucket_path/indexes/rank/keys?gte=$rank&limit=10&values=true").note("of 10 index items").keys(11),

    whole(Counter, r#"POST $path {"increment":1}"#).note("increment"),
    whole(Hash, "GET $path").note("of a hash"),
    part(Hash, r#"POST $path {"set":{"$member":"$word"}}"#).note("set"),
    part(Hash, r#"POST $path {"increment_fields":{"$member":1}}"#).note("increment_fields"),
    part(Hash, r#"POST $path {"unset":["$member"]}"#).note("unset").undo("HSET $key $member $word"),
    whole(Set, "GET $path").note("of a set"),
    part(Set, r#"POST $path {"add":["$new_member"]}"#).note("add").undo("SREM $key $new_member"),
    part(Set, r#"POST $path {"remove":["$member"]}"#).note("remove").undo("SADD $key $member"),
    whole(SortedSet, "GET $path").note("of a sorted set"),
    part(SortedSet, r#"POST $path {"set_scores":{"$new_member":$index}}"#).note("set_scores").undo("ZREM $key $new_member"),
    part(SortedSet, r#"POST $path {"increment_scores":{"$member":50}}"#).note("increment_scores").undo("ZADD $key $index $member"),
    part(SortedSet, r#"POST $path {"remove_scores":["$member"]}"#).note("remove_scores").undo("ZADD $key $index $member"),

    whole(Database, "GET $bucket_path/keys?keys=true").note("keys=true"),
    whole(Database, "GET $bucket_path/keys?keys=stream").note("keys=stream"),
    part(Database, "GET $bucket_path/keys?keys=any").note("keys=any"),
    whole(Database, "GET /types/$type/buckets?buckets=true").note("buckets=true"),

    whole(Nothing, "GET $bucket_path/props").note("of properties"),
    whole(Nothing, "GET /livez").note("/livez"),
    whole(Nothing, "GET /readyz").note("/readyz"),
    whole(Nothing, "GET /metrics").note("/metrics").clients(3),
    whole(Nothing, "GET /stats").note("/stats").clients(3),
    whole(Nothing, "GET /admin/status").note("/admin/status").clients(3),
];
