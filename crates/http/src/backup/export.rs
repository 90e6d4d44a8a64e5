//! Reads the Merkle leaves and rows of a partition from its owners, for backups and exports.

use gramme_admin::rows::Row;
use gramme_api::{ClientGet, ClientRequest, ExportPage, ExportSources, LeafDigests, Response, ScanBound};
use gramme_object::Key;
use gramme_quorum::{GetError, GetOptions, Quorum};
use gramme_ring::{NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{RequestError, read};

const SHUTTING_DOWN: RequestError = RequestError::ShuttingDown { is_write: false };

/// Converts the read error of a backup request to a request error. The replica returns `Other` only if the
/// partition does not exist.
fn to_request_error(error: GetError) -> RequestError {
    if error == GetError::Other { RequestError::UnknownPartition } else { RequestError::Get(error) }
}

/// One page of a partition's exported rows, up to and including the bound `through`.
pub(super) struct ExportedRows {
    pub(crate) rows: Vec<Row>,
    pub(crate) through: ScanBound,
    pub(crate) missing: Vec<NodeId>,
}

pub(crate) async fn leaves(
    handle: &Handle,
    partition: PartitionId,
    sources: ExportSources,
    timeout_ms: u32,
) -> Result<LeafDigests, RequestError> {
    match handle.request(ClientRequest::Leaves { partition, sources, timeout_ms }).await {
        Some(Response::Leaves(result)) => result.map_err(to_request_error),
        _ => Err(SHUTTING_DOWN),
    }
}

/// Reads one page of the rows in a hash range from all owners of a partition.
///
/// Keys on which the owners currently disagree are read with an ordinary get.
pub(crate) async fn export_rows(
    handle: &Handle,
    partition: PartitionId,
    (first, after, last): (Option<u64>, Option<Key>, Option<u64>),
    sources: ExportSources,
    read_options: &GetOptions,
) -> Result<ExportedRows, RequestError> {
    let request = ClientRequest::ExportRange {
        partition,
        first,
        last,
        after,
        sources,
        timeout_ms: read_options.timeout_ms,
    };
    let Some(Response::ExportRange(result)) = handle.request(request).await else {
        return Err(SHUTTING_DOWN);
    };
    let ExportPage { rows, divergent, through, responded, missing } = result.map_err(to_request_error)?;
    // A write may exist on only one owner, so read from every owner that responded.
    let r = if missing.is_empty() { Quorum::All } else { Quorum::Count(responded) };
    let read_options = GetOptions { r, ..read_options.clone() };
    let mut rows: Vec<Row> = rows.into_iter().map(|(hash, key, object)| Row { hash, key, object }).collect();
    for (hash, key) in divergent {
        let found = read(handle, ClientGet::new(key.clone(), read_options.clone())).await?;
        rows.push(Row { hash, key, object: found.object.to_backup_row() });
    }
    rows.sort_by(|a, b| (a.hash, &a.key).cmp(&(b.hash, &b.key)));
    Ok(ExportedRows { rows, through, missing })
}
