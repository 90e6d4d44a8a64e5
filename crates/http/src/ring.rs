//! Shows the cluster's members and partitions, and changes them: stages and commits plans, and reports transfers.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::ring_change::{Change, Changes};
use gramme_api::{
    ClientRequest, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, Response as Answer, TransferNode,
    TransfersView,
};
use gramme_config::config::AUDIT;
use gramme_ring::{Layout, Member, NodeId};
use gramme_runtime::driver::Handle;
use gramme_transport::Role;
use hyper::http::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::{json_page, state};
use crate::body::Unread;
use crate::error::HttpError;

/// The largest accepted body.
const BODY: usize = 1 << 20;

fn id(text: &str) -> Result<NodeId, HttpError> {
    text.parse().map_err(|error| HttpError::bad_request("bad-node", format!("'{text}': {error}")))
}

fn change(change: Change) -> Result<PlanChange, HttpError> {
    Ok(match change {
        Change::Add { node, zone, weight } => PlanChange::Add(Member { id: id(&node)?, zone, weight }),
        Change::Forget { node } => PlanChange::Forget(id(&node)?),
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
    let (body, _share) = Unread::new(&parts.headers, body).read(handle, BODY, Vec::new()).await?;
    serde_json::from_slice(&body).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))
}

/// Adds changes to the plan that is staged on this node.
pub(crate) async fn stage(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let Changes { changes } = parse(handle, parts, body).await?;
    let changes = changes.into_iter().map(change).collect::<Result<_, _>>()?;
    plan(handle, PlanCommand::Stage(changes)).await
}

pub(crate) async fn plan(handle: &Handle, command: PlanCommand) -> Result<Response, HttpError> {
    let what = match &command {
        PlanCommand::Show => None,
        PlanCommand::Stage(_) => Some("staged"),
        PlanCommand::Commit => Some("committed"),
        PlanCommand::Discard => Some("discarded"),
        PlanCommand::Cancel => Some("transfers were cancelled"),
        PlanCommand::Force(_) => Some("forced"),
    };
    match handle.ask(ClientRequest::Plan(command)).await {
        Some(Answer::Plan(Ok(view))) => {
            if let Some(what) = what {
                let changes: Vec<String> = view.changes.iter().map(render_change).collect();
                tracing::info!(target: AUDIT, changes = changes.join("; "), "audit: {what}");
            }
            Ok(json_page(&render_plan(&view)))
        }
        Some(Answer::Plan(Err(error))) => Err(refused(&error)),
        _ => Err(HttpError::going_down(what.is_some())),
    }
}

fn refused(error: &PlanError) -> HttpError {
    let (status, code) = match error {
        PlanError::Empty => (StatusCode::NOT_FOUND, "no-plan"),
        PlanError::NoMember(_) => (StatusCode::BAD_REQUEST, "no-member"),
        PlanError::NotJoined(_) => (StatusCode::BAD_REQUEST, "not-joined"),
        PlanError::Silent(_) => (StatusCode::CONFLICT, "silent"),
        PlanError::Answers(_) => (StatusCode::CONFLICT, "answers"),
        PlanError::Apart(_) => (StatusCode::CONFLICT, "apart"),
        PlanError::NoVote => (StatusCode::CONFLICT, "no-vote"),
        PlanError::Majority => (StatusCode::CONFLICT, "majority"),
        PlanError::Member(_) => (StatusCode::BAD_REQUEST, "member"),
        PlanError::Removed(_) => (StatusCode::BAD_REQUEST, "removed"),
        PlanError::Impossible(_) => (StatusCode::BAD_REQUEST, "impossible"),
        PlanError::NotAlone => (StatusCode::CONFLICT, "not-alone"),
        PlanError::TooMany => (StatusCode::BAD_REQUEST, "too-many-changes"),
        PlanError::UnderWay { .. } => (StatusCode::CONFLICT, "under-way"),
        PlanError::Still => (StatusCode::CONFLICT, "nothing-moves"),
        PlanError::Outdated => (StatusCode::CONFLICT, "outdated"),
        PlanError::Busy => (StatusCode::CONFLICT, "busy"),
        PlanError::TooFew => (StatusCode::SERVICE_UNAVAILABLE, "too-few"),
        PlanError::Undecided => (StatusCode::SERVICE_UNAVAILABLE, "undecided"),
        PlanError::Committed => (StatusCode::CONFLICT, "committed"),
        PlanError::Missed => (StatusCode::SERVICE_UNAVAILABLE, "missed"),
    };
    HttpError::new(status, code, error.to_string())
}

/// Members that are lost for good.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Lost {
    lost: Vec<String>,
    /// Whether to accept the loss of data that only these members had. Otherwise, the response only describes that loss.
    #[serde(default)]
    accept: bool,
}

/// Continues without members that are lost for good, or describes the data that would be lost.
pub(crate) async fn force(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let Lost { lost, accept } = parse(handle, parts, body).await?;
    let lost = lost.iter().map(|node| id(node)).collect::<Result<Vec<_>, _>>()?;
    if accept {
        return plan(handle, PlanCommand::Force(lost)).await;
    }
    match handle.ask(ClientRequest::Forfeits(lost)).await {
        Some(Answer::Forfeits(Ok(forfeits))) => Ok(json_page(&json!({
            "partitions": forfeits.partitions,
            "gone": forfeits.gone,
            "thinned": forfeits.thinned,
            "n": forfeits.replicas,
            "members": forfeits.members,
        }))),
        Some(Answer::Forfeits(Err(error))) => Err(refused(&error)),
        _ => Err(HttpError::going_down(false)),
    }
}

pub(crate) async fn get(handle: &Handle) -> Result<Response, HttpError> {
    match handle.ask(ClientRequest::Ring).await {
        Some(Answer::Ring { layout, addresses }) => Ok(json_page(&render_ring(&layout, &addresses))),
        _ => Err(HttpError::going_down(false)),
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Hold {
    hold: bool,
}

/// Pauses or resumes copying to new owners.
pub(crate) async fn hold(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let Hold { hold } = parse(handle, parts, body).await?;
    transfers(handle, ClientRequest::HoldTransfers(hold)).await
}

pub(crate) async fn transfers(handle: &Handle, request: ClientRequest) -> Result<Response, HttpError> {
    match handle.ask(request).await {
        Some(Answer::Transfers(view)) => Ok(json_page(&render_transfers(&view))),
        _ => Err(HttpError::going_down(false)),
    }
}

fn render_ring(layout: &Layout, addresses: &[(NodeId, Vec<String>)]) -> Value {
    let joined = addresses.iter().filter(|(node, _)| !layout.is_member(*node));
    let joined = joined.map(|(node, at)| json!({ "id": node.to_string(), "addresses": at }));
    let owned = |id| layout.partitions().filter(|partition| layout.slot_of(*partition, id).is_some()).count();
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
        "n": layout.replicas(),
        "partitions": layout.partitions().len(),
        "moving": layout.moving().count(),
        "members": layout.members().iter().map(member).collect::<Vec<_>>(),
        "joined": joined.collect::<Vec<_>>(),
        "removed": layout.roster().removed.iter().map(NodeId::to_string).collect::<Vec<_>>(),
    })
}

pub(crate) fn render_plan(view: &PlanView) -> Value {
    let node = |node: &PlanNode| {
        json!({
            "id": node.id.to_string(),
            "state": state(node.state),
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
        "q": { "before": view.q.0, "after": view.q.1 },
        "nodes": view.nodes.iter().map(node).collect::<Vec<_>>(),
        "partitions": view.partitions,
        "copies": view.copies,
        "bytes": view.bytes,
        "crowded": view.crowded,
        "moving": view.moving,
        "gone": view.gone,
        "thinned": view.thinned,
    })
}

fn render_change(change: &PlanChange) -> String {
    match change {
        PlanChange::Add(Member { id, zone, weight }) if zone.is_empty() => {
            format!("add {id}, weight {weight}")
        }
        PlanChange::Add(Member { id, zone, weight }) => format!("add {id}, zone {zone}, weight {weight}"),
        PlanChange::Forget(id) => format!("forget {id}"),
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
            "state": state(node.state),
            "leaving": node.is_leaving,
            "answered": node.has_answered,
            "has_layout": node.has_layout,
            "arriving": node.arriving,
            "complete": node.complete,
            "hands_over": node.keeps,
        })
    };
    json!({
        "layout": { "generation": view.layout.generation, "version": view.layout.version },
        "held": view.is_held,
        "joining": view.joining,
        "leaving": view.leaving,
        "lacks_owners": view.lacks_owners,
        "nodes": view.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}
