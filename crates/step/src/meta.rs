//! The node's own small records: how each kind is named, and how its bytes begin.
//!
//! ```text
//! name   that of the kind, then what the record is about if the kind has several
//! value  u8 format (none if it is 0) | the value
//! ```
//!
//! These bytes are on disks. A new field goes at the end, behind the semicolon of the value's `structs!` table. For any other
//! change, give the value the next format, and still read the old one.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

use crate::io::BatchOp;

/// All small records, by their names.
pub type MetaRecords = BTreeMap<Bytes, Bytes>;

/// A kind of record.
pub struct RecordKind<T> {
    name: &'static str,
    format: u8,
    value: PhantomData<fn(T)>,
}

impl<T: Codec> RecordKind<T> {
    pub const fn new(name: &'static str, format: u8) -> Self {
        Self { name, format, value: PhantomData }
    }

    /// The row of the only record of this kind.
    pub fn row(&self, value: &T) -> BatchOp {
        BatchOp::Meta { name: Bytes::from_static(self.name.as_bytes()), value: self.encode(value) }
    }

    /// The row of the record that is about `of`.
    pub fn keyed_row(&self, subject: &impl Codec, value: &T) -> BatchOp {
        let mut name = self.name.as_bytes().to_vec();
        subject.encode_to(&mut name);
        BatchOp::Meta { name: name.into(), value: self.encode(value) }
    }

    pub fn encode(&self, value: &T) -> Bytes {
        let mut bytes = Vec::from_iter((self.format > 0).then_some(self.format));
        value.encode_to(&mut bytes);
        bytes.into()
    }

    /// The only record of this kind, if it was stored.
    pub fn find(&self, meta: &MetaRecords) -> Result<Option<T>, DecodeError> {
        meta.get(self.name.as_bytes()).map(|value| self.decode(value.clone())).transpose()
    }

    /// All records of this kind, with what each is about.
    pub fn all<Of: Codec>(&self, meta: &MetaRecords) -> Result<Vec<(Of, T)>, DecodeError> {
        let rows = meta.iter().filter(|(name, _)| name.starts_with(self.name.as_bytes()));
        rows.map(|(name, value)| {
            Ok((Of::decode_exact(name.slice(self.name.len()..))?, self.decode(value.clone())?))
        })
        .collect()
    }

    pub fn decode(&self, mut value: Bytes) -> Result<T, DecodeError> {
        match self.format {
            0 => T::decode_exact(value),
            format => match u8::decode_from(&mut value)? {
                found if found == format => T::decode_exact(value),
                found => Err(DecodeError::UnsupportedVersion(found)),
            },
        }
    }
}

/// Asserts that a record encodes to its golden bytes, that it decodes again, and that no truncated form decodes.
///
/// The unit tests of the crates that define records call this function.
pub fn check_golden<T: Codec + PartialEq + std::fmt::Debug>(
    kind: &RecordKind<T>,
    row: BatchOp,
    value: &T,
    golden: &str,
) {
    let BatchOp::Meta { name, value: bytes } = row else { panic!("a small record") };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let line = format!("{} {}\n", hex(&name), hex(&bytes));
    assert!(
        line == golden,
        "these bytes are on disks: add a format, and read this one too. It is now\n{line}"
    );
    assert_eq!(kind.decode(bytes.clone()).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        assert!(kind.decode(bytes.slice(..end)).is_err(), "cut at {end}");
    }
}
