//! Shows the cluster's members and partitions, and changes them: stages and commits plans, and reports transfers.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::ring_change::{Change, Changes};
use gramme_api::{
    ClientRequest, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, Response as NodeResponse,
    TransferNode, TransfersView,
};
use gramme_config::config::AUDIT_TARGET;
use gramme_ring::{Layout, Member, NodeId};
use gramme_runtime::driver::Handle;
use gramme_transport::Role;
use hyper::http::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::{json_response, state_name};
use crate::body::PendingBody;
use crate::error::HttpError;

/// The largest accepted body.
const MAX_BODY_BYTES: usize = 1 << 20;

fn id(text: &str) -> Result<NodeId, HttpError> {
    text.parse().map_err(|error| HttpError::bad_request("bad-node", format!("'{text}': {error}")))
}

fn change(change: Change) -> Result<PlanChange, HttpError> {
    Ok(match change {
        Change::Add { node, zone, weight } => PlanChange::Add(Member { id: id(&node)?, zone, weight }),
        Change::Forget { node } => PlanChange::ForceRemove(id(&node)?),
        Change::Remove { node } => PlanChange::Remove(id(&node)?),
        Change::Revoke { client } => PlanChange::Revoke(Role::Client(client).id()),
        Change::Replace { old, new } => PlanChange::Replace { old: id(&old)?, new: id(&new)? },
        Change::Weight { node, weight } => PlanChange::Weight(id(&node)?, weight),
        Change::Zone { node, zone } => PlanChange::Zone(id(&node)?, zone),
        Change::Replicas { n } => PlanChange::Replicas(n),
        Change::Split => PlanChange::Split,
    })
}

async fn parse<T: serde::de::DeserializeOwned>(
    handle: &Handle,
    parts: &Parts,
    body: Body,
) -> Result<T, HttpError> {
    let (body, _permit) =
        PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    serde_json::from_slice(&body).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))
}

/// Adds changes to the plan that is staged on this node.
pub(crate) async fn stage(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let Changes { changes } = parse(handle, parts, body).await?;
    let changes = changes.into_iter().map(change).collect::<Result<_, _>>()?;
    plan(handle, PlanCommand::Stage(changes)).await
}

pub(crate) async fn plan(handle: &Handle, command: PlanCommand) -> Result<Response, HttpError> {
    let action = match &command {
        PlanCommand::Show => None,
        PlanCommand::Stage(_) => Some("staged"),
        PlanCommand::Commit => Some("committed"),
        PlanCommand::Discard => Some("discarded"),
        PlanCommand::Cancel => Some("transfers were cancelled"),
        PlanCommand::UnsafeRecover(_) => Some("forced"),
    };
    match handle.request(ClientRequest::Plan(command)).await {
        Some(NodeResponse::Plan(Ok(view))) => {
            if let Some(action) = action {
                let changes: Vec<String> = view.changes.iter().map(render_change).collect();
                tracing::info!(target: AUDIT_TARGET, changes = changes.join("; "), "audit: {action}");
            }
            Ok(json_response(&render_plan(&view)))
        }
        Some(NodeResponse::Plan(Err(error))) => Err(plan_error(&error)),
        _ => Err(HttpError::shutting_down(action.is_some())),
    }
}

fn plan_error(error: &PlanError) -> HttpError {
    let (status, code) = match error {
        PlanError::Empty => (StatusCode::NOT_FOUND, "no-plan"),
        PlanError::NotMember(_) => (StatusCode::BAD_REQUEST, "no-member"),
        PlanError::NotJoined(_) => (StatusCode::BAD_REQUEST, "not-joined"),
        PlanError::NodeUnreachable(_) => (StatusCode::CONFLICT, "silent"),
        PlanError::NodeStillAlive(_) => (StatusCode::CONFLICT, "answers"),
        PlanError::SurvivorUnavailable(_) => (StatusCode::CONFLICT, "apart"),
        PlanError::CannotVote => (StatusCode::CONFLICT, "no-vote"),
        PlanError::MajorityAvailable => (StatusCode::CONFLICT, "majority"),
        PlanError::AlreadyMember(_) => (StatusCode::BAD_REQUEST, "member"),
        PlanError::Removed(_) => (StatusCode::BAD_REQUEST, "removed"),
        PlanError::Impossible(_) => (StatusCode::BAD_REQUEST, "impossible"),
        PlanError::SplitNotExclusive => (StatusCode::CONFLICT, "not-alone"),
        PlanError::TooMany => (StatusCode::BAD_REQUEST, "too-many-changes"),
        PlanError::TransfersInProgress { .. } => (StatusCode::CONFLICT, "under-way"),
        PlanError::NoTransfers => (StatusCode::CONFLICT, "nothing-moves"),
        PlanError::StalePlan => (StatusCode::CONFLICT, "outdated"),
        PlanError::Busy => (StatusCode::CONFLICT, "busy"),
        PlanError::NoMajority => (StatusCode::SERVICE_UNAVAILABLE, "too-few"),
        PlanError::OutcomeUnknown => (StatusCode::SERVICE_UNAVAILABLE, "undecided"),
        PlanError::Committed => (StatusCode::CONFLICT, "committed"),
        PlanError::LayoutChanged => (StatusCode::SERVICE_UNAVAILABLE, "missed"),
    };
    HttpError::new(status, code, error.to_string())
}

/// Members that are lost for good.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct UnsafeRecoverBody {
    lost: Vec<String>,
    /// Whether to accept the loss of data that only these members had. Otherwise, the response only describes that loss.
    #[serde(default)]
    accept: bool,
}

/// Continues without members that are lost for good, or describes the data that would be lost.
pub(crate) async fn unsafe_recover(
    handle: &Handle,
    parts: &Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let UnsafeRecoverBody { lost, accept } = parse(handle, parts, body).await?;
    let lost = lost.iter().map(|node| id(node)).collect::<Result<Vec<_>, _>>()?;
    if accept {
        return plan(handle, PlanCommand::UnsafeRecover(lost)).await;
    }
    match handle.request(ClientRequest::EstimateDataLoss(lost)).await {
        Some(NodeResponse::EstimateDataLoss(Ok(report))) => Ok(json_response(&json!({
            "partitions": report.partitions,
            "gone": report.lost,
            "thinned": report.quorum_lost,
            "n": report.replicas,
            "members": report.members,
        }))),
        Some(NodeResponse::EstimateDataLoss(Err(error))) => Err(plan_error(&error)),
        _ => Err(HttpError::shutting_down(false)),
    }
}

pub(crate) async fn get(handle: &Handle) -> Result<Response, HttpError> {
    match handle.request(ClientRequest::Ring).await {
        Some(NodeResponse::Ring { layout, addresses }) => {
            Ok(json_response(&render_ring(&layout, &addresses)))
        }
        _ => Err(HttpError::shutting_down(false)),
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PauseBody {
    hold: bool,
}

/// Pauses or resumes copying to new owners.
pub(crate) async fn hold(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let PauseBody { hold } = parse(handle, parts, body).await?;
    transfers(handle, ClientRequest::PauseTransfers(hold)).await
}

pub(crate) async fn transfers(handle: &Handle, request: ClientRequest) -> Result<Response, HttpError> {
    match handle.request(request).await {
        Some(NodeResponse::Transfers(view)) => Ok(json_response(&render_transfers(&view))),
        _ => Err(HttpError::shutting_down(false)),
    }
}

fn render_ring(layout: &Layout, addresses: &[(NodeId, Vec<String>)]) -> Value {
    let joined = addresses.iter().filter(|(node, _)| !layout.is_member(*node));
    let joined = joined.map(|(node, at)| json!({ "id": node.to_string(), "addresses": at }));
    let owned =
        |id| layout.partitions().filter(|partition| layout.replica_index(*partition, id).is_some()).count();
    let member = |member: &Member| {
        json!({
            "id": member.id.to_string(),
            "zone": member.zone,
            "weight": member.weight,
            "addresses": addresses.iter().find(|(node, _)| *node == member.id).map(|(_, at)| at),
            "leaving": layout.roster().leaving.contains(&member.id),
            "partitions": owned(member.id),
        })
    };
    json!({
        "generation": layout.generation(),
        "version": layout.version(),
        "n": layout.replication_factor(),
        "partitions": layout.partitions().len(),
        "moving": layout.transferring().count(),
        "members": layout.members().iter().map(member).collect::<Vec<_>>(),
        "joined": joined.collect::<Vec<_>>(),
        "removed": layout.roster().removed.iter().map(NodeId::to_string).collect::<Vec<_>>(),
    })
}

pub(crate) fn render_plan(view: &PlanView) -> Value {
    let node = |node: &PlanNode| {
        json!({
            "id": node.id.to_string(),
            "state": state_name(node.state),
            "zone": node.zone,
            "weight": node.weight,
            "before": node.before,
            "after": node.after,
        })
    };
    json!({
        "layout": { "generation": view.layout.generation, "version": view.layout.version },
        "changes": view.changes.iter().map(render_change).collect::<Vec<_>>(),
        "n": { "before": view.replicas.0, "after": view.replicas.1 },
        "q": { "before": view.partition_count.0, "after": view.partition_count.1 },
        "nodes": view.nodes.iter().map(node).collect::<Vec<_>>(),
        "partitions": view.partitions,
        "copies": view.moved_replicas,
        "bytes": view.bytes,
        "crowded": view.zone_imbalanced,
        "moving": view.transferring,
        "gone": view.lost,
        "thinned": view.quorum_lost,
    })
}

fn render_change(change: &PlanChange) -> String {
    match change {
        PlanChange::Add(Member { id, zone, weight }) if zone.is_empty() => {
            format!("add {id}, weight {weight}")
        }
        PlanChange::Add(Member { id, zone, weight }) => format!("add {id}, zone {zone}, weight {weight}"),
        PlanChange::ForceRemove(id) => format!("forget {id}"),
        PlanChange::Remove(id) => format!("remove {id}"),
        PlanChange::Revoke(id) => format!("refuse the client {id}"),
        PlanChange::Replace { old, new } => format!("replace {old} by {new}"),
        PlanChange::Split => "split partitions".to_owned(),
        PlanChange::Weight(id, weight) => format!("{id}: weight {weight}"),
        PlanChange::Zone(id, zone) => format!("{id}: zone {zone}"),
        PlanChange::Replicas(count) => format!("N = {count}"),
    }
}

fn render_transfers(view: &TransfersView) -> Value {
    let node = |node: &TransferNode| {
        json!({
            "id": node.id.to_string(),
            "state": state_name(node.state),
            "leaving": node.is_leaving,
            "answered": node.has_responded,
            "has_layout": node.has_layout,
            "arriving": node.inbound,
            "complete": node.complete,
            "hands_over": node.has_pending_handoff,
        })
    };
    json!({
        "layout": { "generation": view.layout.generation, "version": view.layout.version },
        "held": view.is_paused,
        "joining": view.write_both_read_old,
        "leaving": view.write_both_read_new,
        "lacks_owners": view.is_under_replicated,
        "nodes": view.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}
