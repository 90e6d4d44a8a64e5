//! The names and encoding of node-level metadata records.
//!
//! ```text
//! name   the kind's name, followed by the record's subject if the kind has several records
//! value  u8 cluster version | the value
//! ```
//!
//! The first byte is the lowest cluster version that can read the value. It has the same place in every record, so a
//! node can recognize a newer record even if it does not know the record's kind. The store adds the checksum.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError};

use crate::io::BatchOp;

/// All node-level metadata records, by name.
pub type MetaRecords = BTreeMap<Bytes, Bytes>;

/// A kind of node-level metadata record, defined by its name and value type.
pub struct RecordKind<T> {
    name: &'static str,
    supported_version: ClusterVersion,
    value: PhantomData<fn(T)>,
}

impl<T: Codec> RecordKind<T> {
    /// Defines a kind of node-level metadata record by its name.
    pub const fn new(name: &'static str) -> Self {
        Self { name, supported_version: ClusterVersion::LATEST, value: PhantomData }
    }

    /// Returns this kind with a decoder that accepts records up to `supported_version`, instead of
    /// [`ClusterVersion::LATEST`].
    #[must_use]
    pub const fn with_supported_version(&self, supported_version: ClusterVersion) -> Self {
        Self { name: self.name, supported_version, value: PhantomData }
    }

    /// Returns the row that stores `value` as the only node-level metadata record of this kind.
    pub fn row(&self, value: &T) -> BatchOp {
        BatchOp::Meta { name: Bytes::from_static(self.name.as_bytes()), value: self.encode(value) }
    }

    /// Returns the row that stores `value` as the node-level metadata record of this kind for `subject`.
    pub fn keyed_row(&self, subject: &impl Codec, value: &T) -> BatchOp {
        let mut name = self.name.as_bytes().to_vec();
        subject.encode_to(&mut name);
        BatchOp::Meta { name: name.into(), value: self.encode(value) }
    }

    /// Returns the encoded subject in a record's name, or `None` if the record is of another kind.
    pub fn subject_of<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        name.strip_prefix(self.name.as_bytes())
    }

    /// Encodes `value`, prefixed with the lowest cluster version that can read it.
    pub fn encode(&self, value: &T) -> Bytes {
        let mut bytes = vec![value.required_version().0];
        value.encode_to(&mut bytes);
        bytes.into()
    }

    /// Loads the only node-level metadata record of this kind, or returns `None` if it was never stored.
    pub fn find(&self, meta: &MetaRecords) -> Result<Option<T>, DecodeError> {
        meta.get(self.name.as_bytes()).map(|value| self.decode(value.clone())).transpose()
    }

    /// Loads all node-level metadata records of this kind, each with the subject by which it is keyed.
    pub fn all<Of: Codec>(&self, meta: &MetaRecords) -> Result<Vec<(Of, T)>, DecodeError> {
        let rows = meta.iter().filter(|(name, _)| name.starts_with(self.name.as_bytes()));
        rows.map(|(name, value)| {
            Ok((Of::decode_exact(name.slice(self.name.len()..))?, self.decode(value.clone())?))
        })
        .collect()
    }

    /// Decodes the stored value of a node-level metadata record. Fails if the value is malformed or has an
    /// unsupported version.
    pub fn decode(&self, mut value: Bytes) -> Result<T, DecodeError> {
        self.supported_version.check_readable(ClusterVersion::decode_from(&mut value)?)?;
        T::decode_exact(value)
    }
}

/// Returns the lowest cluster version that can read the stored value of a metadata record of any kind.
pub fn record_version(value: &[u8]) -> ClusterVersion {
    value.first().copied().map(ClusterVersion).unwrap_or_default()
}

/// Asserts that a metadata record's encoding matches the expected bytes, that it decodes to the original
/// value, and that every truncation fails to decode.
///
/// The unit tests of the crates that define records call this function.
pub fn check_golden<T: Codec + PartialEq + std::fmt::Debug>(
    kind: &RecordKind<T>,
    row: BatchOp,
    value: &T,
    golden: &str,
) {
    let BatchOp::Meta { name, value: bytes } = row else { panic!("a metadata record") };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let line = format!("{} {}\n", hex(&name), hex(&bytes));
    assert!(
        line == golden,
        "the on-disk encoding changed; add a new format and keep reading the old one. The encoding is \
         now\n{line}"
    );
    assert_eq!(kind.decode(bytes.clone()).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        assert!(kind.decode(bytes.slice(..end)).is_err(), "truncated at {end}");
    }
}
