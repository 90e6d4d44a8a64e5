//! Counters, hashes and sets, in buckets of the type `redis`. Concurrent changes merge, so there are no contexts and no siblings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_object::{Command, CommandError, Reply, Value, parse_integer};

use crate::bucket::{Bucket, to_bytes};
use crate::error::Error;

/// Counters, hashes and sets. [`Bucket::execute`] has all commands, with options.
///
/// ```no_run
/// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
/// let shop = client.typed_bucket("redis", "0");
/// shop.increment("views", 1).await?;
/// shop.add_members("cart:ann", ["apple", "pear"]).await?;
/// assert_eq!(shop.members("cart:ann").await?.len(), 2);
/// # Ok(()) }
/// ```
impl Bucket {
    /// Adds to a counter, and returns the sum as its coordinator knows it. If it is repeated after an
    /// [unknown outcome](Error::is_outcome_unknown), it may count twice.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::Increment { field: None, by }).await
    }

    /// Reads a counter. 0 if the key does not exist.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<i64, Error> {
        let read = self.get(key).await?;
        let type_error =
            if read.collection.is_some() { CommandError::WrongType } else { CommandError::NotAnInteger };
        Ok(read.values().next().map_or(Some(0), |digits| parse_integer(digits)).ok_or(type_error)?)
    }

    /// Writes fields of a hash, and returns how many are new.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_fields(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<i64, Error> {
        let fields = fields.into_iter().map(|(field, value)| (to_bytes(field), to_bytes(value))).collect();
        self.execute_for_integer(key, Command::SetFields(fields)).await
    }

    /// Removes fields of a hash, and returns how many existed.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_fields(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::RemoveFields(fields.into_iter().map(to_bytes).collect())).await
    }

    /// Reads a hash. Empty if the key does not exist.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn fields(&self, key: impl AsRef<[u8]>) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        self.collection(key, |value| if let Value::Hash(fields) = value { Some(fields) } else { None }).await
    }

    /// The same for a hash of text.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn text_fields(&self, key: impl AsRef<[u8]>) -> Result<BTreeMap<String, String>, Error> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).map_err(|_| Error::InvalidUtf8);
        self.fields(key).await?.into_iter().map(|(field, value)| Ok((text(field)?, text(value)?))).collect()
    }

    /// Adds members to a set, and returns how many are new.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn add_members(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::AddMembers(members.into_iter().map(to_bytes).collect())).await
    }

    /// Removes members of a set, and returns how many existed.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_members(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<i64, Error> {
        self.execute_for_integer(key, Command::RemoveMembers(members.into_iter().map(to_bytes).collect()))
            .await
    }

    /// Reads a set. Empty if the key does not exist.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn members(&self, key: impl AsRef<[u8]>) -> Result<BTreeSet<Bytes>, Error> {
        self.collection(key, |value| if let Value::Set(members) = value { Some(members) } else { None }).await
    }

    async fn execute_for_integer(&self, key: impl AsRef<[u8]>, command: Command) -> Result<i64, Error> {
        match self.execute(key, [command]).await?.replies() {
            [Ok(Reply::Number(number))] => Ok(*number),
            [Err(error)] => Err((*error).into()),
            other => Err(Error::Protocol(format!("{other:?} instead of a number"))),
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
