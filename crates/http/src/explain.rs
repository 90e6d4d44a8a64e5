//! The explain endpoint, which shows the versions of a key on each replica.
//!
//! The endpoint responds in under a second, even if nodes are down.

use std::time::Duration;

use axum_core::response::Response;
use gramme_admin::explain::{BlockingOwner, ExplainResponse, ReplicaVersions, VersionInfo};
use gramme_api::{
    ClientRequest, ExplainResult, GcBlocker, ReplicaContent, ReplicaInfo, Response as NodeResponse,
};
use gramme_object::{Key, Object};
use gramme_runtime::driver::Handle;

use crate::admin::{json_response, node_state, timeout_error};
use crate::error::HttpError;
use crate::path::ObjectName;

/// How long a request that shows a key's versions on each replica waits for other nodes' responses, in
/// milliseconds.
const REPLICA_TIMEOUT_MS: u32 = 700;
/// The overall timeout for an explain request, which shows a key's versions on each replica.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(950);

pub(crate) async fn get(handle: &Handle, name: &ObjectName) -> Result<Response, HttpError> {
    let key = Key::new(&name.bucket.bucket_type, &name.bucket.bucket, &name.key)?;
    Ok(json_response(&explain(handle, key).await?))
}

pub(crate) async fn explain(handle: &Handle, key: Key) -> Result<ExplainResponse, HttpError> {
    let name = key.clone();
    let request = handle.request(ClientRequest::Explain { key, timeout_ms: REPLICA_TIMEOUT_MS });
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Some(NodeResponse::Explain(result))) => Ok(render(&name, &result?)),
        Ok(_) => Err(HttpError::shutting_down(false)),
        Err(_) => Err(timeout_error()),
    }
}

fn render(name: &Key, explained: &ExplainResult) -> ExplainResponse {
    let ExplainResult { partition, epoch, coordinator, gc_blockers, replicas } = explained;
    let blocked = gc_blockers.as_ref().map(|blocked| {
        let owner = |blocked: &GcBlocker| BlockingOwner {
            node: blocked.node.to_string(),
            missing_versions: blocked.is_missing_versions,
        };
        blocked.iter().map(owner).collect::<Vec<_>>()
    });
    ExplainResponse {
        bucket_type: name.bucket_type().to_owned(),
        bucket: String::from_utf8_lossy(name.bucket()).into_owned(),
        key: String::from_utf8_lossy(name.key()).into_owned(),
        partition: partition.to_string(),
        epoch: *epoch,
        coordinator: coordinator.map(|node| node.to_string()),
        preference_list: replicas.iter().map(render_replica).collect(),
        in_sync: are_equal(replicas),
        gc_blocked_by: blocked,
    }
}

fn render_replica(replica: &ReplicaInfo) -> ReplicaVersions {
    let (versions, ineligible, unknown) = match &replica.content {
        ReplicaContent::Object { object, ineligible } => (Some(versions(object)), *ineligible, None),
        ReplicaContent::Unknown(reason) => (None, None, Some(*reason)),
    };
    ReplicaVersions {
        node: replica.node.to_string(),
        replica_index: replica.index,
        state: node_state(replica.state),
        versions,
        ineligible_reason: ineligible.map(|reason| reason.to_string()),
        error: unknown.map(|reason| reason.to_string()),
    }
}

fn versions(object: &Object) -> Vec<VersionInfo> {
    let siblings = object.siblings().iter().map(|(dot, sibling)| VersionInfo {
        dot: dot.to_string(),
        written_ms: sibling.timestamp.millis(),
        write_id: format!("{:016x}", sibling.write_id),
        deleted: sibling.is_tombstone(),
        expires_ms: sibling.expires_at_ms,
        bytes: sibling.content.as_ref().map(|content| content.body().len()),
        patch: sibling.is_patch(),
        rank: object.rank().map(|rank| rank.to_string()),
        token: object.token().map(|token| token.to_string()),
    });
    siblings.collect()
}

/// Returns whether all owners of a key store the same versions of it, or `None` if an owner did not respond.
fn are_equal(replicas: &[ReplicaInfo]) -> Option<bool> {
    let owners = replicas.iter().filter(|replica| replica.index.is_some());
    let dots = |replica: &ReplicaInfo| match &replica.content {
        ReplicaContent::Object { object, .. } => Some(object.versions().dots().collect::<Vec<_>>()),
        ReplicaContent::Unknown(_) => None,
    };
    let all: Vec<_> = owners.map(dots).collect::<Option<_>>()?;
    Some(all.windows(2).all(|pair| pair[0] == pair[1]))
}
