//! Reads the rows of Merkle leaves, from only one owner where that gives the same result as reading all.
//!
//! A backup needs the rows on which all owners agree, but the owners may be at several sites. Their digests of a leaf already show
//! whether they agree. The rows of the nearest owner are therefore used if they add up to that digest. Any other leaf is read from
//! all owners. The result does not depend on which owner is the nearest, on its state, or on a clock.

use gramme_admin::backup::{Leaf, LeafDigest};
use gramme_admin::rows::Row;
use gramme_api::digest_of;
use gramme_object::Object;

use super::source::{Cursor, Page, Source};

/// The size up to which the rows of one leaf are held in memory until they can be checked.
const MAX_UNCHECKED_BYTES: usize = 16 << 20;

/// Calls `on_row` for each row of `leaves`, in order. No other leaf between them may have keys that must be skipped.
pub(super) fn read(
    source: &Source,
    partition: u32,
    mut leaves: &[Leaf],
    mut on_row: impl FnMut(Row) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    while let Some(remaining) = source.span(partition, leaves) {
        let Some((covered, rows)) = read_nearest(source, partition, leaves) else {
            return source.rows(partition, remaining, on_row);
        };
        let rows_of = |leaves: &[Leaf]| {
            let Some(hashes) = source.span(partition, leaves) else { return &rows[..0] };
            let start = rows.partition_point(|row| row.hash < *hashes.start());
            &rows[start..rows.partition_point(|row| row.hash <= *hashes.end())]
        };
        let mut unread_from = 0;
        for (at, leaf) in covered.iter().enumerate() {
            let rows = rows_of(&covered[at..=at]);
            if leaf.digest.is_some_and(|agreed| has_digest(rows, agreed)) {
                read_all_owners(source, partition, &covered[unread_from..at], &mut on_row)?;
                rows.iter().cloned().try_for_each(&mut on_row)?;
                unread_from = at + 1;
            }
        }
        read_all_owners(source, partition, &covered[unread_from..], &mut on_row)?;
        leaves = &leaves[covered.len()..];
    }
    Ok(())
}

/// Returns one or more of the first `leaves`, and the nearest owner's rows for at least those.
///
/// Returns `None` if that owner fails, or the first leaf is too large. A read from all owners then waits, or reports the error.
fn read_nearest<'a>(source: &Source, partition: u32, leaves: &'a [Leaf]) -> Option<(&'a [Leaf], Vec<Row>)> {
    let mut cursor = Cursor::new(source.span(partition, leaves)?);
    let mut all = Vec::new();
    let mut bytes = 0;
    while bytes < MAX_UNCHECKED_BYTES {
        let Page { rows, next } = source.nearest_page(partition, &cursor).ok()?;
        bytes += rows.iter().map(|row| row.key.as_bytes().len() + row.object.len()).sum::<usize>();
        all.extend(rows);
        let Some(next) = next else { return Some((leaves, all)) };
        let covered = leaves.partition_point(|leaf| *source.leaf_hashes(partition, leaf).end() < next.first);
        if covered > 0 {
            return Some((&leaves[..covered], all));
        }
        cursor = next;
    }
    None
}

fn read_all_owners(
    source: &Source,
    partition: u32,
    leaves: &[Leaf],
    on_row: impl FnMut(Row) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    source.span(partition, leaves).map_or(Ok(()), |hashes| source.rows(partition, hashes, on_row))
}

fn has_digest(rows: &[Row], agreed: LeafDigest) -> bool {
    let add = |sum: u128, row: &Row| {
        Some(sum.wrapping_add(digest_of(&row.key, &Object::decode(&row.object).ok()?).0))
    };
    rows.len() as u64 == agreed.count && rows.iter().try_fold(0, add) == Some(agreed.sum)
}
