//! Reads the Merkle leaves and rows of a partition from its owners, for backups and exports.

use gramme_admin::rows::Row;
use gramme_api::{ClientRequest, ExportPage, ExportSources, LeafDigests, Response, ScanBound};
use gramme_object::Key;
use gramme_quorum::GetError;
use gramme_ring::{NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::RequestError;

const SHUTTING_DOWN: RequestError = RequestError::ShuttingDown { is_write: false };

/// Converts the read error of a backup request to a request error. The replica returns `Other` only if the
/// partition does not exist.
fn to_request_error(error: GetError) -> RequestError {
    if error == GetError::Other { RequestError::UnknownPartition } else { RequestError::Get(error) }
}

/// One page of a partition's exported rows, up to and including the bound `through`.
pub(super) struct ExportedRows {
    /// The rows in the format of a backup.
    pub(crate) body: Vec<u8>,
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
    timeout_ms: u32,
) -> Result<ExportedRows, RequestError> {
    let request = ClientRequest::ExportRange { partition, first, last, after, sources, timeout_ms };
    let Some(Response::ExportRange(result)) = handle.request(request).await else {
        return Err(SHUTTING_DOWN);
    };
    let ExportPage { rows, through, missing } = result.map_err(to_request_error)?;
    let bytes = rows.iter().map(|(_, _, object)| object.deferred_bytes()).sum();
    let encode = move || {
        let mut body = Vec::new();
        for (hash, key, object) in rows {
            Row { hash, key, object: object.to_bytes() }.write_to(&mut body);
        }
        body
    };
    Ok(ExportedRows { body: crate::memory::offload(handle, bytes, encode).await, through, missing })
}
