//! HTTP handlers for the cluster layout: they list members, stage and commit plans, and report partition
//! transfers.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::plan::{
    BeforeAfter, CommitRequest, DataLossResponse, PlanResponse, PlannedNode, UnsafeRecoverRequest,
};
use gramme_admin::ring::{
    LayoutVersion, LimitRequest, NodeAddresses, NodeTransfers, PauseRequest, RingMember, RingResponse,
    TransfersResponse,
};
use gramme_admin::ring_change::{ApplyRequest, Change, Changes};
use gramme_api::{
    ClientRequest, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, PropertiesChange,
    Response as NodeResponse, Scope, TransferNode, TransfersView,
};
use gramme_config::config::AUDIT_TARGET;
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, Member, NodeId, Site};
use gramme_runtime::driver::Handle;
use gramme_transport::Role;
use hyper::http::StatusCode;
use hyper::http::request::Parts;

use crate::admin::{id_strings, json_response, node_state, receiving_status, site_layout};
use crate::body::PendingBody;
use crate::error::HttpError;
use crate::props;

/// The maximum body size of an HTTP request that changes the cluster layout or pauses partition transfers, in
/// bytes.
const MAX_BODY_BYTES: usize = 1 << 20;

fn id(text: &str) -> Result<NodeId, HttpError> {
    text.parse().map_err(|error| HttpError::bad_request("bad-node", format!("'{text}': {error}")))
}

fn change(change: Change) -> Result<PlanChange, HttpError> {
    Ok(match change {
        Change::Add { node, zone, site, weight } => {
            PlanChange::Add(Member { id: id(&node)?, zone, site, weight })
        }
        Change::ForceRemove { node } => PlanChange::ForceRemove(id(&node)?),
        Change::Remove { node } => PlanChange::Remove(id(&node)?),
        Change::RevokeClient { client } => PlanChange::Revoke(Role::Client(client).id()),
        Change::Replace { old, new } => PlanChange::Replace { old: id(&old)?, new: id(&new)? },
        Change::SetWeight { node, weight } => PlanChange::Weight(id(&node)?, weight),
        Change::SetZone { node, zone } => PlanChange::Zone(id(&node)?, zone),
        Change::SetSite { node, site } => PlanChange::Site(id(&node)?, site),
        Change::SetSites { replicas } => {
            PlanChange::Sites(replicas.into_iter().map(|(name, replicas)| Site { name, replicas }).collect())
        }
        Change::SetReplicas { n } => PlanChange::Replicas(n),
        Change::Split => PlanChange::Split,
        Change::Upgrade => PlanChange::Upgrade,
    })
}

/// Reads and deserializes the JSON body of an admin request. An empty body is an object without fields.
pub(crate) async fn parse<T: serde::de::DeserializeOwned>(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<T, HttpError> {
    let (body, _permit) =
        PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let json: &[u8] = if body.is_empty() { b"{}" } else { &body };
    crate::body::parse_json(json).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))
}

/// Adds cluster layout changes to those that an operator has prepared on this node but not yet committed.
pub(crate) async fn stage(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let Changes { changes } = parse(handle, parts, body).await?;
    let changes = changes.into_iter().map(change).collect::<Result<_, _>>()?;
    plan(handle, PlanCommand::Stage(changes)).await
}

/// Commits the staged plan, unless the request names another one.
pub(crate) async fn commit(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let CommitRequest { id } = parse(handle, parts, body).await?;
    plan(handle, id.map_or(PlanCommand::Commit, PlanCommand::CommitIf)).await
}

/// Returns the effects of layout changes without staging them.
pub(crate) async fn preview(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let Changes { changes } = parse(handle, parts, body).await?;
    let changes = changes.into_iter().map(change).collect::<Result<_, _>>()?;
    plan(handle, PlanCommand::Preview(changes)).await
}

/// Commits layout changes without staging them.
pub(crate) async fn apply(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let ApplyRequest { layout, changes } = parse(handle, parts, body).await?;
    if changes.is_empty() {
        return Err(HttpError::bad_request("bad-body", "changes must not be empty"));
    }
    let layout = LayoutId { generation: layout.generation, version: layout.version };
    let changes = changes.into_iter().map(change).collect::<Result<_, _>>()?;
    plan(handle, PlanCommand::Apply { layout, changes }).await
}

pub(crate) async fn plan(handle: &Handle, command: PlanCommand) -> Result<Response, HttpError> {
    let action = match &command {
        PlanCommand::Show | PlanCommand::Preview(_) => None,
        PlanCommand::Stage(_) => Some("staged"),
        PlanCommand::Commit | PlanCommand::CommitIf(_) | PlanCommand::Apply { .. } => Some("committed"),
        PlanCommand::Discard | PlanCommand::DiscardIf(_) => Some("discarded"),
        PlanCommand::Cancel => Some("transfers were canceled"),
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

pub(crate) fn plan_error(error: &PlanError) -> HttpError {
    let (status, code) = match error {
        PlanError::Empty => (StatusCode::NOT_FOUND, "no-plan"),
        PlanError::AlreadyStaged => (StatusCode::CONFLICT, "plan-staged"),
        PlanError::NotMember(_) => (StatusCode::BAD_REQUEST, "not-a-member"),
        PlanError::NotJoined(_) => (StatusCode::BAD_REQUEST, "node-not-joined"),
        PlanError::NodeUnreachable(_) | PlanError::VersionUnknown(_) => {
            (StatusCode::CONFLICT, "node-unreachable")
        }
        PlanError::NodeStillAlive(_) => (StatusCode::CONFLICT, "node-still-alive"),
        PlanError::SurvivorUnavailable(_) => (StatusCode::CONFLICT, "survivor-unavailable"),
        PlanError::CannotVote => (StatusCode::CONFLICT, "cannot-vote"),
        PlanError::MajorityAvailable => (StatusCode::CONFLICT, "majority-available"),
        PlanError::AlreadyMember(_) => (StatusCode::BAD_REQUEST, "already-member"),
        PlanError::Removed(_) => (StatusCode::BAD_REQUEST, "node-removed"),
        PlanError::Impossible(_) => (StatusCode::BAD_REQUEST, "placement-impossible"),
        PlanError::Sites(_) => (StatusCode::BAD_REQUEST, "invalid-sites"),
        PlanError::QuorumTooLarge { .. } => (StatusCode::CONFLICT, "quorum-too-large"),
        PlanError::SplitNotExclusive => (StatusCode::CONFLICT, "split-not-exclusive"),
        PlanError::UpgradeNotExclusive => (StatusCode::CONFLICT, "upgrade-not-exclusive"),
        PlanError::NoUpgrade(_) => (StatusCode::CONFLICT, "no-upgrade"),
        PlanError::NeedsUpgrade(_) => (StatusCode::CONFLICT, "needs-upgrade"),
        PlanError::NodesTooOld { .. } => (StatusCode::CONFLICT, "node-too-old"),
        PlanError::TooMany => (StatusCode::BAD_REQUEST, "too-many-changes"),
        PlanError::TransfersInProgress { .. } => (StatusCode::CONFLICT, "transfers-in-progress"),
        PlanError::NoTransfers => (StatusCode::CONFLICT, "no-transfers"),
        PlanError::StalePlan => (StatusCode::CONFLICT, "plan-stale"),
        PlanError::Changed => (StatusCode::CONFLICT, "plan-changed"),
        PlanError::Busy => (StatusCode::CONFLICT, "busy"),
        PlanError::NoMajority => (StatusCode::SERVICE_UNAVAILABLE, "no-majority"),
        PlanError::OutcomeUnknown => (StatusCode::SERVICE_UNAVAILABLE, "commit-outcome-unknown"),
        PlanError::Committed => (StatusCode::CONFLICT, "already-committed"),
        PlanError::LayoutChanged => (StatusCode::SERVICE_UNAVAILABLE, "layout-changed"),
    };
    HttpError::new(status, code, error.to_string())
}

/// Handles the HTTP request that removes permanently lost members without a majority vote, or only estimates
/// the data loss if it is not accepted.
///
/// Unless the request sets `accept_data_loss`, only reports the data that would be lost.
pub(crate) async fn unsafe_recover(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let UnsafeRecoverRequest { lost, accept_data_loss } = parse(handle, parts, body).await?;
    let lost = lost.iter().map(|node| id(node)).collect::<Result<Vec<_>, _>>()?;
    if accept_data_loss {
        return plan(handle, PlanCommand::UnsafeRecover(lost)).await;
    }
    match handle.request(ClientRequest::EstimateDataLoss(lost)).await {
        Some(NodeResponse::EstimateDataLoss(Ok(report))) => Ok(json_response(&DataLossResponse {
            partitions: report.partitions,
            partitions_lost: report.lost,
            partitions_quorum_lost: report.quorum_lost,
            n: report.replicas,
            members: report.members,
        })),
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

/// Pauses or resumes partition transfers.
pub(crate) async fn pause_transfers(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let PauseRequest { paused } = parse(handle, parts, body).await?;
    transfers(handle, ClientRequest::PauseTransfers(paused)).await
}

pub(crate) async fn put_limit(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let LimitRequest { mib_per_sec } = parse(handle, parts, body).await?;
    set_limit(handle, parts, Some(mib_per_sec)).await
}

/// Sets every node's rate limit for background work. With `None`, each node returns to its configured limit.
pub(crate) async fn set_limit(
    handle: &Handle,
    parts: &Parts,
    mib_per_sec: Option<u32>,
) -> Result<Response, HttpError> {
    let limit = mib_per_sec.map_or_else(|| "default".to_owned(), |limit| format!("{limit} MiB/s"));
    tracing::info!(target: AUDIT_TARGET, user = %handle.client_id, limit, "audit: background rate limit requested");
    props::change(handle, Scope::background(), parts, PropertiesChange::BackgroundLimit(mib_per_sec)).await
}

pub(crate) async fn transfers(handle: &Handle, request: ClientRequest) -> Result<Response, HttpError> {
    let is_write = matches!(request, ClientRequest::PauseTransfers(_));
    match handle.request(request).await {
        Some(NodeResponse::Transfers(view)) => Ok(json_response(&render_transfers(&view))),
        _ => Err(HttpError::shutting_down(is_write)),
    }
}

fn render_ring(layout: &Layout, addresses: &[(NodeId, Vec<String>)]) -> RingResponse {
    let unassigned = addresses.iter().filter(|(node, _)| !layout.is_member(*node));
    let unassigned =
        unassigned.map(|(node, at)| NodeAddresses { id: node.to_string(), addresses: at.clone() });
    let owned =
        |id| layout.partitions().filter(|partition| layout.replica_index(*partition, id).is_some()).count();
    let member = |member: &Member| RingMember {
        id: member.id.to_string(),
        zone: member.zone.clone(),
        site: member.site.clone(),
        weight: member.weight,
        addresses: addresses.iter().find(|(node, _)| *node == member.id).map(|(_, at)| at.clone()),
        leaving: layout.roster().leaving.contains(&member.id),
        partitions: owned(member.id),
    };
    RingResponse {
        generation: layout.generation(),
        version: layout.version(),
        n: layout.replication_factor(),
        wanted_n: layout.wanted_replication_factor(),
        partitions: layout.partitions().len(),
        partitions_transferring: layout.transferring().count(),
        members: layout.members().iter().map(member).collect(),
        sites: layout.roster().sites.iter().map(|site| (site.name.clone(), site.replicas)).collect(),
        unassigned_nodes: unassigned.collect(),
        removed: id_strings(&layout.roster().removed),
    }
}

pub(crate) fn render_plan(view: &PlanView) -> PlanResponse {
    let node = |node: &PlanNode| PlannedNode {
        id: node.id.to_string(),
        state: node_state(node.state),
        zone: node.zone.clone(),
        site: node.site.clone(),
        weight: node.weight,
        before: node.before,
        after: node.after,
    };
    PlanResponse {
        id: view.id(),
        layout: LayoutVersion { generation: view.layout.generation, version: view.layout.version },
        changes: view.changes.iter().map(render_change).collect(),
        force_removed: view
            .changes
            .iter()
            .filter_map(PlanChange::force_removed_node)
            .map(|id| id.to_string())
            .collect(),
        n: BeforeAfter { before: view.replicas.0, after: view.replicas.1 },
        wanted_n: BeforeAfter { before: view.wanted_replicas.0, after: view.wanted_replicas.1 },
        partition_count: BeforeAfter { before: view.partition_count.0, after: view.partition_count.1 },
        cluster_version: BeforeAfter { before: view.cluster_version.0.0, after: view.cluster_version.1.0 },
        nodes: view.nodes.iter().map(node).collect(),
        sites: view.sites.iter().map(site_layout).collect(),
        guarantee_changes: view.guarantee_changes.iter().map(ToString::to_string).collect(),
        partitions_moved: view.partitions,
        replicas_moved: view.moved_replicas,
        estimated_bytes: view.bytes,
        zone_imbalanced: view.zone_imbalanced,
        partitions_transferring: view.transferring,
        partitions_lost: view.lost,
        partitions_quorum_lost: view.quorum_lost,
    }
}

pub(crate) fn render_change(change: &PlanChange) -> String {
    match change {
        PlanChange::Add(Member { id, zone, site, weight }) => {
            let part = |name: &str, value: &str| {
                if value.is_empty() { String::new() } else { format!(", {name} {value}") }
            };
            format!("add {id}{}{}, weight {weight}", part("site", site), part("zone", zone))
        }
        PlanChange::Site(id, site) => format!("set site of {id} to {site}"),
        PlanChange::Sites(sites) => {
            let sites: Vec<_> =
                sites.iter().map(|site| format!("{} at {}", site.replicas, site.name)).collect();
            format!("set replicas to {}", sites.join(", "))
        }
        PlanChange::ForceRemove(id) => format!("force-remove {id}"),
        PlanChange::Remove(id) => format!("remove {id}"),
        PlanChange::Revoke(id) => format!("revoke client {id}"),
        PlanChange::Replace { old, new } => format!("replace {old} by {new}"),
        PlanChange::Split => "split partitions".to_owned(),
        PlanChange::Upgrade => "upgrade the cluster version".to_owned(),
        PlanChange::Weight(id, weight) => format!("set weight of {id} to {weight}"),
        PlanChange::Zone(id, zone) if zone.is_empty() => format!("remove the zone of {id}"),
        PlanChange::Zone(id, zone) => format!("set zone of {id} to {zone}"),
        PlanChange::Replicas(count) => format!("set replicas to {count}"),
    }
}

fn render_transfers(view: &TransfersView) -> TransfersResponse {
    let node = |node: &TransferNode| NodeTransfers {
        id: node.id.to_string(),
        state: node_state(node.state),
        leaving: node.is_leaving,
        degraded: node.is_degraded,
        responded: node.has_responded,
        has_layout: node.has_layout,
        inbound: node.inbound,
        inbound_complete: node.complete,
        pending_handoff: node.has_pending_handoff,
        receiving: node.receiving.as_ref().map(receiving_status),
    };
    TransfersResponse {
        layout: LayoutVersion { generation: view.layout.generation, version: view.layout.version },
        paused: view.is_paused,
        limit_mib_per_sec: view.limit_mib_per_sec,
        write_both_read_old: view.write_both_read_old,
        write_both_read_new: view.write_both_read_new,
        under_replicated: view.is_under_replicated,
        nodes: view.nodes.iter().map(node).collect(),
    }
}
