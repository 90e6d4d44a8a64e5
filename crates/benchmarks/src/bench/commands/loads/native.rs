//! The loads of the Rust client.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::super::definition::{Action, Load, Scope};
use super::super::fixture::Fixture::{
    self, Counter, Document, Group, Hash, Lww, Object, Set, SortedSet, Strict,
};
use super::super::native::Call;

const DAY: Duration = Duration::from_secs(86_400);

const fn part(fixture: Fixture, name: &'static str, function: fn(&Call) -> anyhow::Result<()>) -> Load {
    Load::new(Scope::Part, fixture, Action::Native(name, function))
}

const fn whole(fixture: Fixture, name: &'static str, function: fn(&Call) -> anyhow::Result<()>) -> Load {
    Load::new(Scope::Whole, fixture, Action::Native(name, function))
}

#[rustfmt::skip]
pub(super) static LOADS: &[Load] = &[
    whole(Object, "get", get),
    whole(Object, "get put", put_with_context).note("with a context"),
    part(Object, "touch", |call| call.run(call.bucket.touch(&call.key, DAY))),
    whole(Object, "delete", |call| call.run(call.bucket.delete(&call.key))).refill(),
    whole(Lww, "put", |call| call.run(call.bucket.put(&call.key, call.operation.value()))),
    whole(Lww, "watch", watch),
    whole(Strict, "get", get).note("of a strict key"),
    whole(Strict, "get put", compare_and_set).note("of a strict key"),
    whole(Document, "update", update),

    whole(Group, "range", range).note("of 10 keys").keys(11),
    part(Document, "index", |call| call.run(call.bucket.index("rank").eq(call.operation.rank()))).note("term"),
    whole(Document, "index", index_page).note("page of 10 items").keys(11),

    whole(Counter, "counter", |call| call.run(call.bucket.counter(&call.key))),
    whole(Counter, "increment", |call| call.run(call.bucket.increment(&call.key, 1))),
    whole(Hash, "fields", |call| call.run(call.bucket.fields(&call.key))),
    part(Hash, "set_fields", |call| call.run(call.bucket.set_fields(&call.key, [(call.operation.member(), call.operation.word())]))),
    part(Hash, "remove_fields", |call| call.run(call.bucket.remove_fields(&call.key, [call.operation.member()])))
        .undo("HSET $key $member $word"),
    whole(Set, "members", |call| call.run(call.bucket.members(&call.key))),
    part(Set, "add_members", |call| call.run(call.bucket.add_members(&call.key, [call.operation.new_member()])))
        .undo("SREM $key $new_member"),
    part(Set, "remove_members", |call| call.run(call.bucket.remove_members(&call.key, [call.operation.member()])))
        .undo("SADD $key $member"),
    whole(SortedSet, "scores", |call| call.run(call.bucket.scores(&call.key))),
    part(SortedSet, "set_scores", |call| call.run(call.bucket.set_scores(&call.key, [(call.operation.new_member(), 50.5)])))
        .undo("ZREM $key $new_member"),
    part(SortedSet, "increment_score", |call| call.run(call.bucket.increment_score(&call.key, call.operation.member(), 50.0)))
        .undo("ZADD $key $index $member"),
    part(SortedSet, "remove_scores", |call| call.run(call.bucket.remove_scores(&call.key, [call.operation.member()])))
        .undo("ZADD $key $index $member"),
];

fn get(call: &Call) -> anyhow::Result<()> {
    let read = call.fetch(call.bucket.get(&call.key))?;
    ensure!(read.values().next().is_some(), "the key has no value");
    Ok(())
}

fn put_with_context(call: &Call) -> anyhow::Result<()> {
    let read = call.fetch(call.bucket.get(&call.key))?;
    call.run(call.bucket.put(&call.key, call.operation.value()).context(read.context()))
}

fn compare_and_set(call: &Call) -> anyhow::Result<()> {
    let tag = call.fetch(call.bucket.get(&call.key))?.tag().context("the key has no value")?;
    call.run(call.bucket.put(&call.key, call.operation.value()).if_match(&tag))
}

fn update(call: &Call) -> anyhow::Result<()> {
    let document = json!({ "rank": call.operation.rank(), "text": call.operation.value() });
    call.run(call.bucket.update(&call.key, move |_: Vec<Value>| document.clone()))
}

/// Reads a key, and waits for the change that a concurrent put makes.
fn watch(call: &Call) -> anyhow::Result<()> {
    let mut watch = call.bucket.watch(&call.key);
    call.run(watch.next())?;
    let put = call.bucket.put(&call.key, call.operation.value()).into_future();
    call.run(async { tokio::try_join!(watch.next(), put) })
}

fn range(call: &Call) -> anyhow::Result<()> {
    let prefix = format!("{}/", call.operation.dataset().group());
    call.run(call.bucket.range(prefix).after(&call.key).limit(10))
}

fn index_page(call: &Call) -> anyhow::Result<()> {
    call.run(call.bucket.index("rank").range(call.operation.rank()..).limit(10).values())
}
