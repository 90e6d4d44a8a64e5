//! Finds the values that a key's row still holds although no read returns them, and replaces their versions.
//!
//! A replica must not drop such a version on its own, because a merge could depend on it. The key is instead written again, through
//! its coordinator and on all owners, in a way that changes no value and loses to every concurrent write:
//!
//! | Hidden value | Write |
//! |---|---|
//! | In a CRDT key (`object/src/crdt/state/hidden.rs`) | A fold |
//! | An expired value of a strict key | A read, for which the proposer writes a tombstone |
//! | In a key that has no other value | A delete with the earliest possible timestamp |
//! | A loser of last-write-wins | A touch of the winner, which keeps its timestamp and expiry |
//!
//! An expired sibling beside a live one is left to the purge. A touch could become a sibling of the application's next write.

use anyhow::{Context, bail};
use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response, Scope};
use gramme_object::gramme_vclock::Dot;
use gramme_object::{Command, Expiry, Key, Object, Timestamp, WriteOp};
use gramme_quorum::{GetOptions, PutOptions, Quorum};
use gramme_storage::raw::{Row, RowKey, Store};

use crate::driver::disk::stored_object;
use crate::driver::handle::Handle;
use crate::requests::{self, RequestError};

/// The reason that a row can have hidden values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Expiry,
    /// The key has several versions, of which a read returns the latest.
    LastWriteWins,
    /// The key is a CRDT, whose versions a read merges.
    Merge,
}

impl Cause {
    /// Returns the versions of `object` that may hold a value that is hidden at `now_ms`.
    fn versions(self, object: &Object, now_ms: u64) -> Vec<Dot> {
        let winner = (self == Self::LastWriteWins).then(|| object.resolve_lww(now_ms));
        let needs_fold = self == Self::Merge && object.may_hide_data(now_ms);
        let values = object.siblings().iter().filter(|(_, sibling)| !sibling.is_tombstone());
        let hidden = values.filter(|(dot, sibling)| match self {
            Self::Merge => needs_fold,
            Self::Expiry | Self::LastWriteWins => {
                sibling.has_expired(now_ms)
                    || winner.as_ref().is_some_and(|winner| winner.sibling(*dot).is_none())
            }
        });
        hidden.map(|(dot, _)| *dot).collect()
    }
}

/// The versions of one key that may hold hidden values.
pub(super) struct HiddenValues {
    name: RowKey,
    key: Key,
    cause: Cause,
    /// The time by which the values had expired, in Unix milliseconds.
    now_ms: u64,
    /// The timestamp of the newest version that the scan has found.
    newest: Timestamp,
    versions: Vec<Dot>,
    /// The error of the last attempt to replace them.
    failure: Option<String>,
}

impl HiddenValues {
    pub(super) async fn find(
        handle: &Handle,
        name: RowKey,
        row: Row,
        now_ms: u64,
    ) -> anyhow::Result<Option<Self>> {
        let key = Key::from_bytes(name.key.clone()).context("a stored key is malformed")?;
        let object = decode(row)?;
        let cause = if key.is_crdt() && !key.is_strict() {
            Cause::Merge
        } else if !key.is_strict() && object.siblings().len() > 1 && is_last_write_wins(handle, &key).await? {
            Cause::LastWriteWins
        } else {
            Cause::Expiry
        };
        Ok(Self::in_object(name, key, cause, &object, now_ms))
    }

    fn in_object(name: RowKey, key: Key, cause: Cause, object: &Object, now_ms: u64) -> Option<Self> {
        let newest = object.newest_timestamp();
        let versions = cause.versions(object, now_ms);
        (!versions.is_empty()).then_some(Self { name, key, cause, now_ms, newest, versions, failure: None })
    }

    /// Returns `true` if the row still had one of the versions after the last attempt to replace them.
    pub(super) const fn is_stored(&self) -> bool {
        !self.versions.is_empty()
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Tries to replace the versions that remain. Fails only if the local row cannot be read.
    pub(super) async fn replace(&mut self, handle: &Handle, store: &Store) -> anyhow::Result<()> {
        // The other owners erase the same keys.
        self.refresh(store)?;
        if !self.is_stored() {
            return Ok(());
        }
        self.failure = self.rewrite(handle).await.err().map(|error| match error {
            RequestError::Get(error) => format!("a read has failed: {error}"),
            RequestError::Put(error) => format!("a write has failed: {error}"),
            other => format!("a request has failed: {other:?}"),
        });
        self.refresh(store)
    }

    fn refresh(&mut self, store: &Store) -> anyhow::Result<()> {
        let row = store.get(&self.name).context("cannot read a key")?;
        self.follow(&row.map(decode).transpose()?.unwrap_or_default());
        Ok(())
    }

    /// Finds the versions of `object` that still hold the values. Those that were hidden later are ignored, so that the erasure
    /// of a busy key ends.
    fn follow(&mut self, object: &Object) {
        let mut current = self.cause.versions(object, self.now_ms);
        // An application's write can copy the residue of earlier ones to its new version.
        let has_copy = |dot| self.cause == Cause::Merge && object.has_residue(dot, self.newest);
        current.retain(|dot| self.versions.contains(dot) || has_copy(*dot));
        self.versions = current;
    }

    async fn rewrite(&self, handle: &Handle) -> Result<(), RequestError> {
        let key = self.key.clone();
        if key.is_strict() {
            return requests::read(handle, ClientGet::new(key, GetOptions::default())).await.map(drop);
        }
        let read_options =
            GetOptions { r: Quorum::All, pr: Quorum::All, sloppy: Some(false), ..GetOptions::default() };
        let options = PutOptions { w: Quorum::All, sloppy: Some(false), ..PutOptions::default() };
        // Like a restore, the write must also be accepted in a read-only bucket.
        let mut put = ClientPut { options, read_options, is_restore: true, ..ClientPut::new(key, None) };
        if self.cause == Cause::Merge {
            put.change = WriteOp::Commands(vec![Command::Fold { removed_by_ms: self.now_ms }]);
            return requests::write(handle, put).await.map(drop);
        }
        let found = requests::read(handle, ClientGet::new(put.key.clone(), put.read_options.clone())).await?;
        let value = found.object.siblings().find(|sibling| !sibling.is_tombstone());
        match value.map(|value| value.expires_at_ms) {
            None => put.options.backdate_to_ms = Some(0),
            Some(expires_at_ms) if self.cause == Cause::LastWriteWins => {
                put.change = WriteOp::Touch;
                put.expiry = expires_at_ms.map_or(Expiry::Never, Expiry::At);
            }
            Some(_) => return Ok(()),
        }
        put.covered_by = Some(found.context);
        requests::write(handle, put).await.map(drop)
    }
}

fn decode(row: Row) -> anyhow::Result<Object> {
    stored_object(row).decode().context("a stored object is corrupt, or needs a newer version")
}

async fn is_last_write_wins(handle: &Handle, key: &Key) -> anyhow::Result<bool> {
    let scope = Scope {
        bucket_type: key.bucket_type().to_owned(),
        bucket: Some(Bytes::copy_from_slice(key.bucket())),
    };
    match handle.request(ClientRequest::Properties(scope)).await {
        Some(Response::Properties(properties)) => Ok(!properties?.allow_mult),
        _ => bail!("the node is shutting down"),
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::gramme_vclock::{Actor, Context};
    use gramme_object::{
        CommandContext, CommandOutcome, Content, Freshness, Mutation, NewVersion, REDIS_TYPE, Sibling,
        TimeBounds,
    };
    use gramme_storage::raw::Namespace;

    use super::*;

    /// Returns the result of `command`, which `actor` runs at `now_ms`.
    fn write(object: &Object, actor: u64, now_ms: u64, command: Command) -> Object {
        let dot = Dot::new(Actor(actor), now_ms);
        let context = CommandContext {
            time: TimeBounds::exact(now_ms),
            new_version: NewVersion { dot, stamp: Timestamp::from_millis(now_ms), random: 0 },
            node: actor,
            freshness: Freshness::Partial,
            is_replicated: true,
            stable_before_ms: 0,
            delivered_before_ms: 0,
            cluster_version: gramme_base::ClusterVersion::LATEST,
            ttl: 0,
            ttl_start_ms: 0,
            max_collection_bytes: 1_000,
            max_string_bytes: 1_000,
            patches: None,
        };
        match object.apply_commands(&Mutation::new(WriteOp::Commands(vec![command])), context) {
            Ok(CommandOutcome::Changed(result, _)) => result.state,
            other => panic!("the command has changed nothing: {other:?}"),
        }
    }

    fn set_field(name: &'static str) -> Command {
        Command::SetFields([(name.into(), "value".into())].into())
    }

    /// Returns the result of two concurrent assignments to the field `name`, from `now_ms` on.
    fn contest(object: &Object, name: &'static str, now_ms: u64) -> Object {
        let mut merged = write(object, 1, now_ms, set_field(name));
        merged.merge(&write(object, 2, now_ms + 1, set_field(name)));
        merged
    }

    #[test]
    fn erasure_tracks_loser_copied_by_other_writes() {
        let key = Key::new(REDIS_TYPE, "0", "hash").expect("the name is valid");
        let name = RowKey { namespace: Namespace::Data, hash: 0, key: Bytes::new() };
        let scanned = contest(&Object::new(), "contested", 1);
        let mut hidden = HiddenValues::in_object(name, key, Cause::Merge, &scanned, 10).expect("has a loser");

        let copied = write(&scanned, 1, 11, set_field("other"));
        hidden.follow(&copied);
        assert!(hidden.is_stored(), "a write before the fold has copied the loser");

        let mut raced = write(&copied, 3, 12, Command::Fold { removed_by_ms: 0 });
        raced.merge(&write(&copied, 1, 13, set_field("other")));
        hidden.follow(&raced);
        assert!(hidden.is_stored(), "a write beside the fold has copied the loser");

        let busy = contest(&write(&raced, 3, 14, Command::Fold { removed_by_ms: 0 }), "later", 15);
        hidden.follow(&write(&busy, 1, 17, set_field("other")));
        assert!(!hidden.is_stored(), "a later loser must not delay the erasure");
    }

    #[test]
    fn losers_and_expired_values_are_hidden_but_siblings_are_not() {
        let dot = |actor| Dot::new(Actor(actor), 1);
        let mut object = Object::new();
        for (actor, expires_at_ms) in [(1, Some(50)), (2, None), (3, None)] {
            let sibling = Sibling {
                timestamp: Timestamp::from_millis(actor),
                write_id: actor,
                expires_at_ms,
                content: Some(Content::from_body(b"v")),
                origin: None,
                strict: None,
            };
            object.merge(&Object::from_write(&Context::new(), dot(actor), sibling));
        }
        assert_eq!(Cause::Expiry.versions(&object, 49), []);
        assert_eq!(Cause::Expiry.versions(&object, 50), [dot(1)]);
        assert_eq!(Cause::LastWriteWins.versions(&object, 49), [dot(1), dot(2)]);
        assert_eq!(Cause::Merge.versions(&object, 49), [dot(1), dot(2), dot(3)]);
        assert_eq!(Cause::Merge.versions(&object.single_version(dot(2)), 50), []);
        assert_eq!(Cause::Merge.versions(&object.single_version(dot(1)), 50), [dot(1)]);
    }
}
