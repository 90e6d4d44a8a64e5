//! Batch encoding: a group of records that a [`Log`](crate::Log) writes atomically in one frame.
//!
//! ```text
//! batch  u8 kind: 1 changes, 2 snapshot | (u32 length | record)*
//! ```

use bytes::Bytes;

use crate::error::AppendError;

const KIND_CHANGES: u8 = 1;
const KIND_SNAPSHOT: u8 = 2;

/// A validated group of log records that are written atomically, in its on-disk encoding.
pub(crate) struct Batch(Bytes);

impl Batch {
    /// Creates a batch of log records that modify the current state instead of replacing it with a snapshot.
    pub(crate) fn changes(records: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Self, AppendError> {
        Self::new(KIND_CHANGES, records)
    }

    /// Creates a snapshot batch, whose records rebuild the state from its default and replace all earlier
    /// records.
    pub(crate) fn snapshot(records: Vec<Vec<u8>>) -> Result<Self, AppendError> {
        Self::new(KIND_SNAPSHOT, records)
    }

    fn new(kind: u8, records: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Self, AppendError> {
        let mut bytes = vec![kind];
        for record in records {
            let record = record.as_ref();
            u32::try_from(bytes.len() + 4 + record.len()).map_err(|_| AppendError::TooLarge)?;
            bytes.extend((record.len() as u32).to_le_bytes());
            bytes.extend_from_slice(record);
        }
        Ok(Self(bytes.into()))
    }

    /// Validates the on-disk encoding of a batch of log records. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: Bytes) -> Option<Self> {
        matches!(bytes.first()?, &(KIND_CHANGES | KIND_SNAPSHOT)).then_some(Self(bytes)).filter(|batch| {
            1 + batch.records().map(|record| 4 + record.len()).sum::<usize>() == batch.0.len()
        })
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.0[0] == KIND_SNAPSHOT
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[1..];
        std::iter::from_fn(move || {
            let (length, after) = rest.split_first_chunk()?;
            let (record, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            rest = after;
            Some(record)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_format_matches_golden_file() {
        let batches = [Batch::changes(["one", ""]), Batch::snapshot(vec![b"all".to_vec()])];
        for (batch, golden) in batches.into_iter().zip(include_str!("../tests/golden/batch-1.hex").lines()) {
            let bytes = batch.expect("small").0;
            assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
            assert!(Batch::decode(bytes.slice(..bytes.len() - 1)).is_none());
            assert!(Batch::decode(bytes).is_some());
        }
        assert!(Batch::decode(Bytes::new()).is_none() && Batch::decode(Bytes::from_static(&[3])).is_none());
    }
}
