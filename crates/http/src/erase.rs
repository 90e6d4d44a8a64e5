//! The HTTP handler that starts the erasure of deleted values on the members, and reports its progress.

use axum_core::response::Response;
use futures_util::future::join_all;
use gramme_admin::erase::{ErasureResponse, ErasureStage, NodeErasure};
use gramme_api::ClusterStatus;
use gramme_base::ClusterVersion;
use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_runtime::driver::Handle;
use gramme_wire::client::{self, EraseReply, ErasureAction};
use hyper::http::StatusCode;
use hyper::http::request::Parts;

use crate::admin::{json_response, node_info, poll_status};
use crate::error::HttpError;
use crate::params;

/// Performs `action` on the members that the query names, or else on all.
pub(crate) async fn respond(
    handle: &Handle,
    parts: &Parts,
    action: ErasureAction,
) -> Result<Response, HttpError> {
    let status = poll_status(handle).await?;
    let nodes = selected_nodes(parts, &status)?;
    check_cluster(&status, action)?;
    let mut requests = Vec::new();
    for node in nodes {
        requests.push(node_erasure(handle, node, node_info(node, &status).name, action));
    }
    let mut nodes = join_all(requests).await;
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(json_response(&ErasureResponse { nodes }))
}

fn selected_nodes(parts: &Parts, status: &ClusterStatus) -> Result<Vec<NodeId>, HttpError> {
    let mut members: Vec<NodeId> = status.nodes.iter().map(|node| node.id).collect();
    let mut named = Vec::new();
    for (name, value) in params::pairs(&parts.uri) {
        let node = String::from_utf8_lossy(&value).parse::<NodeId>().ok();
        let Some(node) = node.filter(|node| name == "node" && members.contains(node)) else {
            return Err(HttpError::bad_request("bad-parameter", "expected node=ID, with the ID of a member"));
        };
        named.push(node);
    }
    members.retain(|node| named.is_empty() || named.contains(node));
    Ok(members)
}

/// Rejects a request that cannot succeed in the current state of the cluster.
fn check_cluster(status: &ClusterStatus, action: ErasureAction) -> Result<(), HttpError> {
    if status.cluster_version < ClusterVersion::SECOND {
        let message = "an erasure needs cluster version 2; nothing was changed. Run `gramme plan upgrade`";
        return Err(HttpError::new(StatusCode::CONFLICT, "needs-upgrade", message));
    }
    match status.nodes.iter().find(|node| node.state == MemberState::Down) {
        Some(node) if action == ErasureAction::Start => {
            let message = format!(
                "node {} ({}) is down, and an erasure needs all members, because deletes and hints may wait for them; nothing was \
                 changed. Start the node. If it is permanently lost, use `gramme plan force-remove`",
                node_info(node.id, status).name,
                node.id
            );
            Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message))
        }
        _ => Ok(()),
    }
}

async fn node_erasure(handle: &Handle, node: NodeId, name: String, action: ErasureAction) -> NodeErasure {
    let id = node.to_string();
    match handle.erase(node, action).await {
        Ok(EraseReply { stage, percent, problems }) => {
            NodeErasure { id, name, stage: render_stage(stage), percent, problems }
        }
        Err(error) => {
            let problems = vec![format!("{error:#}; check that it is running")];
            NodeErasure { id, name, stage: ErasureStage::Unreachable, percent: 0, problems }
        }
    }
}

const fn render_stage(stage: client::ErasureStage) -> ErasureStage {
    match stage {
        client::ErasureStage::Idle => ErasureStage::Idle,
        client::ErasureStage::CatchingUp => ErasureStage::CatchingUp,
        client::ErasureStage::RewritingKeys => ErasureStage::RewritingKeys,
        client::ErasureStage::RewritingFiles => ErasureStage::RewritingFiles,
        client::ErasureStage::Done => ErasureStage::Done,
        client::ErasureStage::Failed => ErasureStage::Failed,
    }
}
