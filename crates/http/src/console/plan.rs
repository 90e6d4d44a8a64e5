//! Shows the staged plan, and commits or discards it.
//!
//! A page can be older than the plan, and a click is easily made by mistake. The console therefore has its own request.
//! It names the plan that the user has seen, and repeats the changes that can lose data as the user typed them.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::names::NodeNames;
use gramme_admin::status::StatusResponse;
use gramme_api::{
    ClientRequest, PlanChange, PlanCommand, PlanError, PlanView, Response as NodeResponse, Role,
};
use gramme_runtime::driver::Handle;
use hyper::http::StatusCode;
use hyper::http::request::Parts;
use maud::{Markup, html};
use serde::Deserialize;

use super::has_role;
use crate::error::HttpError;
use crate::{admin, ring};

pub(crate) const PLAN_PATH: &str = "/console/plan";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DecisionRequest {
    /// The [ID](PlanView::id) of the plan on the user's page.
    plan: String,
    decision: Decision,
    #[serde(default)]
    confirmation: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Decision {
    Commit,
    Discard,
}

/// Returns the plan that is staged on this node, if any.
pub(super) async fn staged(handle: &Handle) -> Option<PlanView> {
    match handle.request(ClientRequest::Plan(PlanCommand::Show)).await {
        Some(NodeResponse::Plan(Ok(view))) if !view.changes.is_empty() => Some(view),
        _ => None,
    }
}

/// Returns the text that the user must type, or `None` if the plan gives up no copy of any key.
fn confirmation(view: &PlanView, names: &NodeNames) -> Option<String> {
    let can_lose_data = |change: &&PlanChange| match change {
        PlanChange::ForceRemove(_) => true,
        PlanChange::Replicas(count) => *count < view.wanted_replicas.0,
        PlanChange::Sites(_) => view.wanted_replicas.1 < view.wanted_replicas.0,
        PlanChange::Add(_)
        | PlanChange::Site(..)
        | PlanChange::Remove(_)
        | PlanChange::Revoke(_)
        | PlanChange::Replace { .. }
        | PlanChange::Weight(..)
        | PlanChange::Zone(..)
        | PlanChange::Split
        | PlanChange::Upgrade => false,
    };
    let changes: Vec<String> = view.changes.iter().filter(can_lose_data).map(ring::render_change).collect();
    (!changes.is_empty()).then(|| names.replace_ids(&changes.join(", ")))
}

pub(super) fn render(handle: &Handle, view: &PlanView, status: &StatusResponse) -> Markup {
    let names = NodeNames::from_status(status);
    let confirmation = confirmation(view, &names);
    html! {
        section.problem[confirmation.is_some()] {
            h2 { "Staged plan" }
            pre { (gramme_admin::plan::render(&ring::render_plan(view), &names)) }
            p { "The plan has not been committed, so nothing has changed yet." }
            @if has_role(handle, Role::Admin) {
                form.plan method="post" action=(PLAN_PATH) {
                    input type="hidden" name="plan" value=(view.id());
                    @if let Some(text) = &confirmation {
                        label for="confirmation" { "This plan can lose data. To commit it, type " code { (text) } }
                        input #confirmation name="confirmation" autocomplete="off" spellcheck="false" required;
                    }
                    button.primary name="decision" value="commit" { "Commit" }
                    button name="decision" value="discard" formnovalidate { "Abort" }
                }
                noscript {
                    p { "The buttons need JavaScript. Run " code { "gramme plan commit --id " (view.id()) } " instead." }
                }
            }
        }
    }
}

/// Commits or discards the staged plan if it is the one that the user has seen and, where necessary, confirmed.
pub(crate) async fn decide(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let request: DecisionRequest = ring::parse(handle, parts, body).await?;
    let names = NodeNames::from_status(&admin::status(handle).await?);
    let Some(view) = staged(handle).await.filter(|view| view.id() == request.plan) else {
        return Err(ring::plan_error(&PlanError::Changed));
    };
    let unconfirmed = confirmation(&view, &names).filter(|text| text != request.confirmation.trim());
    let command = match (request.decision, unconfirmed) {
        (Decision::Discard, _) => PlanCommand::DiscardIf(request.plan),
        (Decision::Commit, None) => PlanCommand::CommitIf(request.plan),
        (Decision::Commit, Some(text)) => {
            let message =
                format!("this plan can lose data; nothing was committed. To confirm it, type '{text}'");
            return Err(HttpError::new(StatusCode::CONFLICT, "not-confirmed", message));
        }
    };
    let result = ring::plan(handle, command).await;
    result.map_err(|error| error.map_message(|message| names.replace_ids(message)))
}
