//! The bucket handle and the builders for read and write requests.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gramme_base::Backoff;
use gramme_object::{
    BucketType, Command, CommandError, Content, Expiry, Key, MessageView, Reply, Score, Value, VisibleObject,
    WriteOp, limits, parse_integer,
};
use gramme_quorum::{GetOptions, PutError, PutOptions, Quorum};
use gramme_router::Operation;
use gramme_wire::ClientMessage;
use gramme_wire::client;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::condition::{Condition, Tag};
use crate::error::Error;
use crate::response::{Context, GetResponse, PutResponse};
use crate::session::{MAX_CONTEXTS_PER_KEY, Session};

const JSON: &str = "application/json";
/// The maximum number of times that an update of a strict key reads the key and tries to write it.
const MAX_UPDATE_ATTEMPTS: u32 = 32;
/// The initial and the maximum delay before an update of a strict key starts over.
const UPDATE_BACKOFF: Backoff<Duration> = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));

/// The boxed future of an in-flight request.
pub(crate) type RequestFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// A handle for reading and writing the keys of one bucket.
///
/// Cloning a handle is cheap.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub(crate) client: Client,
    /// The type, or `None` if the application has not stated one.
    pub(crate) bucket_type: Option<BucketType>,
    pub(crate) name: Bytes,
    session: Option<Session>,
}

impl Bucket {
    pub(crate) const fn new(client: Client, bucket_type: Option<BucketType>, name: Bytes) -> Self {
        Self { client, bucket_type, name, session: None }
    }

    /// Returns a handle to this bucket whose reads and writes are part of `session`.
    ///
    /// Reads return versions at least as recent as all earlier reads and writes in the session. A read that
    /// cannot do so before its timeout fails with
    /// [`GetError::SessionNotSatisfied`](crate::GetError::SessionNotSatisfied).
    ///
    /// Has no effect on a bucket of type `strict`, whose reads always return the latest write.
    #[must_use]
    pub fn with_session(&self, session: &Session) -> Self {
        Self {
            session: (self.bucket_type != Some(BucketType::Strict)).then(|| session.clone()),
            ..self.clone()
        }
    }

    /// Creates a request that reads `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        let options = GetOptions { timeout_ms: millis(self.client.timeout()), ..GetOptions::default() };
        Get { bucket: self.clone(), key: to_bytes(key), options }
    }

    /// Creates a request that writes `value` to `key`.
    ///
    /// In a bucket that keeps siblings, existing versions remain unless [`Put::context`] covers them.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<'static> {
        self.write(key, Action::Put(Ok(to_bytes(value))))
    }

    /// Creates a request that writes `value` to `key` as JSON.
    ///
    /// [`GetResponse::json`] decodes the value. JSON cannot represent NaN, which is written as `null`.
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Put<'static> {
        self.write(key, Action::Put(json(value))).content_type(JSON)
    }

    /// Creates a request that reads all siblings of `key` as JSON, passes them to `merge`, and writes the
    /// result in their place.
    ///
    /// The request reads all siblings of `key`, passes them to `merge`, and replaces them with the result. A
    /// concurrent write becomes a sibling, which the next update merges. **In the bucket types `lww` and
    /// `redis`, only the last concurrent write is kept.** Like any put, an update resets the expiry and the
    /// headers. The timeout applies to the read and the write separately.
    ///
    /// In the bucket type `strict`, no update is lost. `merge` receives at most one value, and the result is
    /// written only if the key has not changed since the read. Otherwise, the request waits briefly and calls
    /// `merge` again with the new value. After 32 attempts, it fails with
    /// [a failed condition](Error::is_condition_failed). It never starts over after an
    /// [unknown outcome](Error::is_outcome_unknown).
    pub fn update<'a, T: Serialize + DeserializeOwned>(
        &self,
        key: impl AsRef<[u8]>,
        mut merge: impl FnMut(Vec<T>) -> T + Send + 'a,
    ) -> Put<'a> {
        self.write(key, Action::Update(Box::new(move |read| to_json_checked(&merge(read.json()?)))))
            .content_type(JSON)
    }

    /// Creates a request that deletes `key`.
    ///
    /// The request deletes the versions that [`Put::context`] covers. Without a context, it reads the key
    /// first and deletes the versions that were read. In the bucket types `redis` and `strict`, it is
    /// equivalent to `DEL`, except that a context on a strict key is a condition.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Put<'static> {
        self.write(key, Action::Other(WriteOp::Delete))
    }

    /// Creates a request that sets a new TTL on `key` without resending the value.
    ///
    /// The request is [rejected](crate::MutationError) if the key has no value or has siblings. A concurrent
    /// delete wins over a touch.
    pub fn touch(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Put<'static> {
        self.write(key, Action::Other(WriteOp::Touch)).ttl(ttl)
    }

    /// Creates a request that runs CRDT commands (such as counter or hash operations) on a key in a bucket of
    /// type `redis` or `strict`.
    ///
    /// The commands run in order and are stored atomically. [`PutResponse::replies`] returns their replies.
    pub fn execute(
        &self,
        key: impl AsRef<[u8]>,
        commands: impl IntoIterator<Item = Command>,
    ) -> Put<'static> {
        self.write(key, Action::Other(WriteOp::Commands(commands.into_iter().collect())))
    }

    fn write<'a>(&self, key: impl AsRef<[u8]>, action: Action<'a>) -> Put<'a> {
        let headers =
            vec![(Bytes::from_static(b"content-type"), Bytes::from_static(b"application/octet-stream"))];
        Put {
            bucket: self.clone(),
            key: to_bytes(key),
            action,
            expiry: Expiry::BucketDefault,
            headers,
            context: None,
            condition: Condition::default(),
            options: PutOptions { timeout_ms: millis(self.client.timeout()), ..PutOptions::default() },
        }
    }

    pub(crate) fn key(&self, key: &Bytes) -> Result<Key, Error> {
        let bucket_type = self.bucket_type.map_or_else(|| BucketType::default_for(&self.name), Ok)?;
        Ok(Key::new(bucket_type.name(), &self.name, key)?)
    }
}

/// Client methods for CRDT counters, hashes, sets and sorted sets, in buckets of type `redis` or `strict`.
///
/// Concurrent changes merge automatically, so there are no contexts or siblings. [`Bucket::execute`] supports
/// all commands and request options.
///
/// ```no_run
/// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
/// let shop = client.typed_bucket(gramme_client::BucketType::Redis, "0");
/// shop.increment("views", 1).await?;
/// shop.add_members("cart:ann", ["apple", "pear"]).await?;
/// assert_eq!(shop.members("cart:ann").await?.len(), 2);
/// # Ok(()) }
/// ```
impl Bucket {
    /// Adds `by` to a counter, and returns the new value as seen by the coordinator.
    ///
    /// Retrying after an [unknown outcome](Error::is_outcome_unknown) can apply the increment twice.
    ///
    /// # Errors
    /// Fails if the write fails or the key does not hold an integer.
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::Increment { field: None, by }).await
    }

    /// Returns the value of a counter, or 0 if the key does not exist.
    ///
    /// # Errors
    /// Fails if the read fails or the key does not hold an integer.
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<i64, Error> {
        let read = self.get(key).await?;
        let type_error =
            if read.collection.is_some() { CommandError::WrongType } else { CommandError::NotAnInteger };
        Ok(read.values().next().map_or(Some(0), |digits| parse_integer(digits)).ok_or(type_error)?)
    }

    /// Sets fields of the CRDT hash stored at `key`, and returns the number of fields that were added.
    ///
    /// # Errors
    /// Fails if the write fails or the key holds another type.
    pub async fn set_fields(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<i64, Error> {
        let fields = fields.into_iter().map(|(field, value)| (to_bytes(field), to_bytes(value))).collect();
        self.execute_for_integer(key, Command::SetFields(fields)).await
    }

    /// Removes fields from the CRDT hash stored at `key`, and returns the number of fields that existed.
    ///
    /// # Errors
    /// Fails if the write fails or the key holds another type.
    pub async fn remove_fields(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::RemoveFields(fields.into_iter().map(to_bytes).collect())).await
    }

    /// Returns all fields and values of the CRDT hash stored at `key`, or an empty map if the key does not
    /// exist.
    ///
    /// # Errors
    /// Fails if the read fails or the key holds another type.
    pub async fn fields(&self, key: impl AsRef<[u8]>) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        self.collection(key, |value| if let Value::Hash(fields) = value { Some(fields) } else { None }).await
    }

    /// Returns all fields of a hash as strings, or an empty map if the key does not exist.
    ///
    /// # Errors
    /// Fails if the read fails, the key holds another type, or a field name or value is not valid UTF-8.
    pub async fn text_fields(&self, key: impl AsRef<[u8]>) -> Result<BTreeMap<String, String>, Error> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).map_err(|_| Error::InvalidUtf8);
        self.fields(key).await?.into_iter().map(|(field, value)| Ok((text(field)?, text(value)?))).collect()
    }

    /// Adds members to the CRDT set stored at `key`, and returns the number of members that were new.
    ///
    /// # Errors
    /// Fails if the write fails or the key holds another type.
    pub async fn add_members(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::AddMembers(members.into_iter().map(to_bytes).collect())).await
    }

    /// Removes members from the CRDT set stored at `key`, and returns the number of members that existed.
    ///
    /// # Errors
    /// Fails if the write fails or the key holds another type.
    pub async fn remove_members(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::RemoveMembers(members.into_iter().map(to_bytes).collect()))
            .await
    }

    /// Returns all members of the CRDT set stored at `key`, or an empty set if the key does not exist.
    ///
    /// # Errors
    /// Fails if the read fails or the key holds another type.
    pub async fn members(&self, key: impl AsRef<[u8]>) -> Result<BTreeSet<Bytes>, Error> {
        self.collection(key, |value| if let Value::Set(members) = value { Some(members) } else { None }).await
    }

    /// Sets the scores of members of the CRDT sorted set stored at `key`, and returns the number of members that
    /// were new.
    ///
    /// # Errors
    /// Fails if a score is NaN, the write fails or the key holds another type.
    pub async fn set_scores(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item = (impl AsRef<[u8]>, f64)>,
    ) -> Result<i64, Error> {
        let members: Option<Vec<_>> =
            members.into_iter().map(|(member, score)| Some((to_bytes(member), Score::new(score)?))).collect();
        let command = Command::set_scores(members.ok_or(CommandError::NotAFloat)?);
        self.execute_for_integer(key, command).await
    }

    /// Adds `by` to the score of a member of the CRDT sorted set stored at `key`, and returns the new score as seen
    /// by the coordinator. A new member starts at 0.
    ///
    /// Retrying after an [unknown outcome](Error::is_outcome_unknown) can apply the increment twice.
    ///
    /// # Errors
    /// Fails if the new score would be NaN, the write fails or the key holds another type.
    pub async fn increment_score(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
        by: f64,
    ) -> Result<f64, Error> {
        let command =
            Command::increment_score(to_bytes(member), Score::new(by).ok_or(CommandError::NotAFloat)?);
        match self.execute(key, [command]).await?.replies() {
            [Ok(Reply::Score(Some(score)))] => Ok(score.get()),
            [Err(error)] => Err((*error).into()),
            other => Err(Error::Protocol(format!("expected a score, got {other:?}"))),
        }
    }

    /// Removes members from the CRDT sorted set stored at `key`, and returns the number of members that existed.
    ///
    /// # Errors
    /// Fails if the write fails or the key holds another type.
    pub async fn remove_scores(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::RemoveScores(members.into_iter().map(to_bytes).collect()))
            .await
    }

    /// Returns all members of the CRDT sorted set stored at `key` with their scores, in ascending order of score and
    /// then of name. Returns an empty list if the key does not exist.
    ///
    /// # Errors
    /// Fails if the read fails or the key holds another type.
    pub async fn scores(&self, key: impl AsRef<[u8]>) -> Result<Vec<(Bytes, f64)>, Error> {
        let by_name = self
            .collection(key, |value| if let Value::SortedSet(scores) = value { Some(scores) } else { None })
            .await?;
        let mut members: Vec<(Bytes, f64)> =
            by_name.into_iter().map(|(member, score)| (member, score.get())).collect();
        members.sort_by(|(_, one), (_, other)| one.total_cmp(other));
        Ok(members)
    }

    async fn execute_for_integer(&self, key: impl AsRef<[u8]>, command: Command) -> Result<i64, Error> {
        match self.execute(key, [command]).await?.replies() {
            [Ok(Reply::Number(number))] => Ok(*number),
            [Err(error)] => Err((*error).into()),
            other => Err(Error::Protocol(format!("expected a number, got {other:?}"))),
        }
    }

    async fn collection<T: Default>(
        &self,
        key: impl AsRef<[u8]>,
        extract: fn(Value) -> Option<T>,
    ) -> Result<T, Error> {
        let read = self.get(key).await?;
        let absent = read.values().next().is_none().then(T::default);
        Ok(read.collection.and_then(extract).or(absent).ok_or(CommandError::WrongType)?)
    }
}

pub(crate) fn to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

fn json(value: &(impl Serialize + ?Sized)) -> Result<Bytes, Error> {
    Ok(serde_json::to_vec(value)?.into())
}

/// Serializes `value` as JSON and checks that the result can be deserialized again.
///
/// NaN is written as `null`, which would make every later update of the key fail.
fn to_json_checked<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, Error> {
    let bytes = json(value)?;
    serde_json::from_slice::<T>(&bytes)?;
    Ok(bytes)
}

pub(crate) fn millis(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

pub(crate) fn duration(millis: u32) -> Duration {
    Duration::from_millis(millis.into())
}

/// A read request, which is sent when it is awaited.
///
/// A missing key is not an error: the response has no siblings.
#[derive(Clone, Debug)]
#[must_use = "the read is not sent until it is awaited"]
pub struct Get {
    pub(crate) bucket: Bucket,
    pub(crate) key: Bytes,
    pub(crate) options: GetOptions,
}

impl Get {
    /// Sets the read quorum: the number of replicas that must respond.
    pub const fn r(mut self, r: Quorum) -> Self {
        self.options.r = r;
        self
    }

    /// Sets the primary read quorum: the number of owners (not fallbacks) that must respond.
    pub const fn pr(mut self, pr: Quorum) -> Self {
        self.options.pr = pr;
        self
    }

    /// Sets the timeout of this request.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout_ms = millis(timeout);
        self
    }

    /// Sets whether fallback nodes can replace unreachable owners.
    ///
    /// The default is the bucket's setting.
    pub const fn sloppy(mut self, sloppy: bool) -> Self {
        self.options.sloppy = Some(sloppy);
        self
    }

    /// Sets the number of zones in which replicas must respond.
    pub const fn zones(mut self, zones: u8) -> Self {
        self.options.zones = zones;
        self
    }

    async fn send(self) -> Result<GetResponse, Error> {
        let key = self.bucket.key(&self.key)?;
        if let Some(session) = &self.bucket.session {
            // Each write without a read adds one context to the session. A read merges them into one.
            while session.contexts(&key).len() > MAX_CONTEXTS_PER_KEY {
                let contexts = session.contexts(&key).into_iter().take(MAX_CONTEXTS_PER_KEY).collect();
                self.clone().send_with_contexts(key.clone(), contexts).await?;
            }
        }
        let contexts = self.bucket.session.as_ref().map(|session| session.contexts(&key)).unwrap_or_default();
        self.send_with_contexts(key, contexts).await
    }

    /// Sends a read whose result must include the writes in the causal `contexts`, then replaces those
    /// contexts in the session with the result's context.
    async fn send_with_contexts(self, key: Key, contexts: Vec<Bytes>) -> Result<GetResponse, Error> {
        let session = self.bucket.session.as_ref();
        let options = GetOptions { session: contexts.clone(), ..self.options };
        let request_timeout = duration(options.timeout_ms);
        let message = ClientMessage::Get(client::Get { key: key.clone(), options });
        let client = &self.bucket.client;
        match client.request(Operation::Read, &key, &message, request_timeout).await? {
            ClientMessage::GetReply(reply) => {
                let result = reply.outcome?;
                if let Some(session) = session {
                    session.record_read(key, &contexts, result.context.clone());
                }
                Ok(GetResponse::new(result.context, decode(&result.object)?))
            }
            other => Err(Error::Protocol(format!("expected a get reply, got {}", other.name()))),
        }
    }
}

impl IntoFuture for Get {
    type Output = Result<GetResponse, Error>;
    type IntoFuture = RequestFuture<'static, GetResponse>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A write request, which is sent when it is awaited.
///
/// A failed write may still be stored; see [`Error::is_outcome_unknown`]. If the future is dropped before it
/// completes, a node may start the write until its timeout expires, and thereby overwrite a later write.
#[must_use = "the write is not sent until it is awaited"]
pub struct Put<'a> {
    bucket: Bucket,
    key: Bytes,
    action: Action<'a>,
    expiry: Expiry,
    headers: Vec<(Bytes, Bytes)>,
    context: Option<Context>,
    condition: Condition,
    options: PutOptions,
}

type Merge<'a> = Box<dyn FnMut(&GetResponse) -> Result<Bytes, Error> + Send + 'a>;

enum Action<'a> {
    /// Writes a value. The headers are added when the request is sent.
    Put(Result<Bytes, Error>),
    Update(Merge<'a>),
    Other(WriteOp),
}

impl Put<'_> {
    /// Sets the write's causal context, which identifies the versions that it replaces. The write replaces
    /// exactly the versions that `context` covers.
    ///
    /// A strict key has no siblings, so there the context is a condition. The write fails with
    /// [a failed condition](Error::is_condition_failed) if the key has changed since the response that contained
    /// `context`, or if `context` is empty and the key has a value.
    pub fn context(mut self, context: &Context) -> Self {
        self.context = Some(context.clone());
        self
    }

    /// Makes the write fail with [a failed condition](Error::is_condition_failed) if the key has a value.
    ///
    /// Conditions are binding in the bucket type `strict`. In other types, two writers can both succeed during a
    /// failover or a network partition.
    pub const fn if_absent(mut self) -> Self {
        self.condition.if_absent = true;
        self
    }

    /// Makes the write fail with [a failed condition](Error::is_condition_failed) unless the key has a value
    /// with the given tag, which comes from [`GetResponse::tag`] or [`PutResponse::tag`].
    ///
    /// Without a [context](Self::context), the write replaces the versions that the tag identifies. The
    /// condition is binding only in the bucket type `strict`, like [`Put::if_absent`].
    pub fn if_match(mut self, tag: &Tag) -> Self {
        self.condition.if_match = Some(tag.clone());
        self
    }

    /// Sets the content type of the value. The default is `application/octet-stream`.
    pub fn content_type(self, content_type: &str) -> Self {
        self.header("content-type", content_type)
    }

    /// Adds a header that is stored with the value, replacing any earlier header with the same name.
    ///
    /// Start the name with `x-gramme-meta-` to make the header visible to HTTP clients. Other names that start with
    /// `x-gramme-` or `x-riak-` are reserved, except for the alias `x-riak-meta-`. With such a name, the write fails
    /// with [`Error::InvalidHeaders`]. It also does with more than 44 visible headers, or more than 7 KiB of them.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        let name = to_bytes(name.to_ascii_lowercase());
        self.headers.retain(|(other, _)| *other != name);
        self.headers.push((name, to_bytes(value)));
        self
    }

    /// Makes the value expire after `ttl`, overriding the bucket's default. An expired value reads as
    /// deleted.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry = Expiry::After(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Makes the value expire at `instant`, overriding the bucket's default.
    pub fn expires_at(mut self, instant: SystemTime) -> Self {
        let since = instant.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.expiry = Expiry::At(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Makes the value never expire, overriding the bucket's default.
    pub const fn never_expires(mut self) -> Self {
        self.expiry = Expiry::Never;
        self
    }

    /// Sets the write quorum: the number of replicas that must acknowledge the write.
    pub const fn w(mut self, w: Quorum) -> Self {
        self.options.w = w;
        self
    }

    /// Sets the primary write quorum: the number of owners (not fallbacks) that must acknowledge the write.
    pub const fn pw(mut self, pw: Quorum) -> Self {
        self.options.pw = pw;
        self
    }

    /// Sets the durable write quorum: the number of replicas that must sync the write to disk.
    pub const fn dw(mut self, dw: Quorum) -> Self {
        self.options.dw = dw;
        self
    }

    /// Sets the timeout of this request.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout_ms = millis(timeout);
        self
    }

    /// Includes the key's stored versions in the response to this write. See [`PutResponse::read`].
    pub const fn return_body(mut self) -> Self {
        self.options.return_body = true;
        self
    }

    /// Sets whether fallback nodes can replace unreachable owners.
    ///
    /// The default is the bucket's setting.
    pub const fn sloppy(mut self, sloppy: bool) -> Self {
        self.options.sloppy = Some(sloppy);
        self
    }

    /// Sets the number of zones in which replicas must acknowledge the write.
    ///
    /// With two zones, the write survives the loss of one zone.
    pub const fn zones(mut self, zones: u8) -> Self {
        self.options.zones = zones;
        self
    }

    /// Sets the option of the test-only next version.
    #[doc(hidden)]
    pub const fn test_next(mut self) -> Self {
        self.options.test_next = true;
        self
    }

    async fn send(self) -> Result<PutResponse, Error> {
        let Self { bucket, key, action, expiry, headers, context, condition, options } = self;
        let key = bucket.key(&key)?;
        let writer = Writer { bucket: &bucket, key: &key, expiry, options };
        let PutOptions { timeout_ms, sloppy, zones, .. } = options;
        let read = || Get {
            options: GetOptions { timeout_ms, sloppy, zones, ..GetOptions::default() },
            ..bucket.get(key.key())
        };
        let (change, context) = match action {
            Action::Put(value) => (put_op(&headers, &value?)?, context),
            Action::Update(mut merge) if key.is_strict() => {
                let mut attempts = 1;
                let mut backoff = UPDATE_BACKOFF;
                loop {
                    let current = read().await?;
                    let tag = current.tag();
                    condition.check(tag.as_ref())?;
                    let change = put_op(&headers, &merge(&current)?)?;
                    match writer.send(change, None, Condition::unchanged(tag)).await {
                        Err(error) if error.is_condition_failed() && attempts < MAX_UPDATE_ATTEMPTS => {}
                        result => return result,
                    }
                    tokio::time::sleep(backoff.advance().mul_f64(rand::random_range(0.5..1.0))).await;
                    attempts += 1;
                }
            }
            Action::Update(mut merge) => {
                let read = read().await?;
                (put_op(&headers, &merge(&read)?)?, Some(read.context))
            }
            Action::Other(WriteOp::Delete) if context.is_none() && !condition.is_set() && !key.is_crdt() => {
                (WriteOp::Delete, Some(read().await?.context))
            }
            Action::Other(change) => (change, context),
        };
        writer.send(change, context, condition).await
    }
}

/// The parts of a write request that stay the same when an update starts over.
struct Writer<'a> {
    bucket: &'a Bucket,
    key: &'a Key,
    expiry: Expiry,
    options: PutOptions,
}

impl Writer<'_> {
    async fn send(
        &self,
        change: WriteOp,
        context: Option<Context>,
        condition: Condition,
    ) -> Result<PutResponse, Error> {
        let Self { bucket, key, expiry, options } = *self;
        let (bytes, commands) = match &change {
            WriteOp::Put(content) => (content.as_body().len(), 0),
            WriteOp::Commands(commands) => (commands.iter().map(Command::size).sum(), commands.len()),
            WriteOp::Delete | WriteOp::Touch => (0, 0),
        };
        // No node accepts a value above this limit, whatever its configuration.
        if bytes > limits::MAX_VALUE_BYTES {
            return Err(PutError::ValueTooLarge { limit: limits::MAX_VALUE_BYTES as u64 }.into());
        }
        // The node cannot tell an empty context from none.
        let has_read_nothing =
            key.is_strict() && context.as_ref().is_some_and(|context| context.0.is_empty());
        let (origin, request) = bucket.client.next_request_id();
        let context = context.unwrap_or_default().0;
        let if_match = condition.if_match.map(|tag| tag.0);
        let if_absent = condition.if_absent || has_read_nothing;
        let put = client::Put {
            origin,
            request,
            key: key.clone(),
            context,
            change,
            expiry,
            options,
            if_match,
            if_absent,
        };
        let result = match bucket
            .client
            .request(Operation::Write, key, &ClientMessage::Put(put), duration(options.timeout_ms))
            .await?
        {
            ClientMessage::PutReply(reply) => reply.outcome?,
            other => {
                return Err(Error::Protocol(format!("expected a put reply, got {}", other.name())));
            }
        };
        if let Some(session) = &bucket.session {
            session.record_write(key.clone(), result.context.clone());
        }
        if result.replies.len() < commands {
            return Err(Error::Protocol(
                "the commands were executed, but their replies did not fit in the response".to_owned(),
            ));
        }
        let object = result.object.as_ref().map(decode).transpose()?;
        let read = object.map(|object| GetResponse::new(result.context.clone(), object));
        Ok(PutResponse {
            context: Context(result.context),
            receipt: result.receipt,
            read,
            replies: result.replies,
            token: result.token,
        })
    }
}

impl<'a> IntoFuture for Put<'a> {
    type Output = Result<PutResponse, Error>;
    type IntoFuture = RequestFuture<'a, PutResponse>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

fn put_op(headers: &[(Bytes, Bytes)], value: &[u8]) -> Result<WriteOp, Error> {
    let headers: Vec<(&[u8], &[u8])> = headers.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    Ok(WriteOp::Put(Content::for_new_write(&headers, value)?))
}

pub(crate) fn decode(object: &MessageView) -> Result<VisibleObject, Error> {
    if object.size() == 0 {
        return Ok(VisibleObject::default());
    }
    object.decode().map_err(|error| Error::Protocol(error.to_string()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn update_rejects_value_that_cannot_be_deserialized() {
        assert!(super::to_json_checked(&f64::NAN).is_err() && super::to_json_checked(&1.5).is_ok());
    }
}
