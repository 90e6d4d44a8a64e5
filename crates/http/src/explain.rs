//! Shows what each node stores for a key. Answers in under a second, even if nodes are down.

use std::time::Duration;

use axum_core::response::Response;
use gramme_api::{
    ClientRequest, ExplainResult, GcBlocker, ReplicaContent, ReplicaInfo, Response as NodeResponse,
};
use gramme_object::{Key, Object};
use gramme_runtime::driver::Handle;
use serde_json::{Value, json};

use crate::admin::{json_response, state_name, timeout_error};
use crate::error::HttpError;
use crate::path::ObjectName;

/// Timeout for the other nodes' answers, in milliseconds.
const REPLICA_TIMEOUT_MS: u32 = 700;
/// Timeout for the whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(950);

pub(crate) async fn get(handle: &Handle, name: &ObjectName) -> Result<Response, HttpError> {
    let key = Key::new(&name.bucket.bucket_type, &name.bucket.bucket, &name.key)?;
    Ok(json_response(&explain(handle, key).await?))
}

pub(crate) async fn explain(handle: &Handle, key: Key) -> Result<Value, HttpError> {
    let name = key.clone();
    let request = handle.request(ClientRequest::Explain { key, timeout_ms: REPLICA_TIMEOUT_MS });
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Some(NodeResponse::Explain(result))) => Ok(render(&name, &result?)),
        Ok(_) => Err(HttpError::shutting_down(false)),
        Err(_) => Err(timeout_error()),
    }
}

fn render(name: &Key, explained: &ExplainResult) -> Value {
    let ExplainResult { partition, epoch, gc_blockers, replicas } = explained;
    let blocked = gc_blockers.as_ref().map(|blocked| {
        let owner = |blocked: &GcBlocker| json!({ "node": blocked.node.to_string(), "lacks": blocked.is_missing_versions });
        blocked.iter().map(owner).collect::<Vec<_>>()
    });
    json!({
        "type": name.bucket_type(),
        "bucket": String::from_utf8_lossy(name.bucket()),
        "key": String::from_utf8_lossy(name.key()),
        "partition": partition.to_string(),
        "epoch": epoch,
        "preference_list": replicas.iter().map(render_replica).collect::<Vec<_>>(),
        "equal": are_equal(replicas),
        "reclaim_blocked_by": blocked,
    })
}

fn render_replica(replica: &ReplicaInfo) -> Value {
    let (versions, ineligible, unknown) = match &replica.content {
        ReplicaContent::Object { object, ineligible } => (Some(versions(object)), *ineligible, None),
        ReplicaContent::Unknown(reason) => (None, None, Some(*reason)),
    };
    json!({
        "node": replica.node.to_string(),
        "slot": replica.index,
        "state": state_name(replica.state),
        "versions": versions,
        "uncounted": ineligible.map(|reason| reason.to_string()),
        "unknown": unknown.map(|reason| reason.to_string()),
    })
}

fn versions(object: &Object) -> Vec<Value> {
    let siblings = object.siblings().iter().map(|(dot, sibling)| {
        json!({
            "dot": dot.to_string(),
            "written_ms": sibling.timestamp.millis(),
            "write_id": format!("{:016x}", sibling.write_id),
            "deleted": sibling.is_tombstone(),
            "expires_ms": sibling.expires_at_ms,
            "bytes": sibling.content.as_ref().map(|content| content.body().len()),
        })
    });
    siblings.collect()
}

/// Whether all owners have the same versions, or `None` if an owner has not answered.
fn are_equal(replicas: &[ReplicaInfo]) -> Option<bool> {
    let owners = replicas.iter().filter(|replica| replica.index.is_some());
    let dots = |replica: &ReplicaInfo| match &replica.content {
        ReplicaContent::Object { object, .. } => Some(object.versions().dots().collect::<Vec<_>>()),
        ReplicaContent::Unknown(_) => None,
    };
    let all: Vec<_> = owners.map(dots).collect::<Option<_>>()?;
    Some(all.windows(2).all(|pair| pair[0] == pair[1]))
}
