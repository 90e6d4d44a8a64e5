//! Updates to CRDT counters, hashes, sets and sorted sets, sent as a POST to a key of the type `redis` or `strict`
//! (`docs/crdts.md`).

use std::collections::BTreeMap;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::collection::{JsonScore, decode_bytes, decode_names, decode_pairs, decode_scores};
use gramme_object::{Command, CommandError, Reply, WriteOp};
use gramme_runtime::driver::Handle;
use hyper::body::Body as _;
use hyper::http::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::json;

use crate::body::PendingBody;
use crate::error::HttpError;
use crate::object::WriteRequest;
use crate::path::ObjectName;
use crate::{admin, memory, render};

/// An upper bound on the memory used by the CRDT commands parsed from an HTTP request, as a multiple of the
/// body size.
const PARSE_MEMORY_FACTOR: usize = 16;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Operations {
    increment: Option<i64>,
    unset: Option<Vec<String>>,
    set: Option<BTreeMap<String, String>>,
    increment_fields: BTreeMap<String, i64>,
    remove: Option<Vec<String>>,
    add: Option<Vec<String>>,
    set_scores: Option<BTreeMap<String, JsonScore>>,
    increment_scores: BTreeMap<String, JsonScore>,
    remove_scores: Option<Vec<String>>,
    /// Whether the names and values in a request's CRDT operations are base64-encoded.
    base64: bool,
}

/// The location of a CRDT command's reply in the JSON response: an operation name and an optional field name.
type Label = (&'static str, Option<String>);

impl Operations {
    fn commands(self) -> anyhow::Result<Vec<(Label, Command)>> {
        let Self {
            increment,
            unset,
            set,
            increment_fields,
            remove,
            add,
            set_scores,
            increment_scores,
            remove_scores,
            base64,
        } = self;
        let is_hash = unset.is_some() || set.is_some() || !increment_fields.is_empty();
        let is_sorted_set = set_scores.is_some() || remove_scores.is_some() || !increment_scores.is_empty();
        let kinds = [increment.is_some(), is_hash, remove.is_some() || add.is_some(), is_sorted_set];
        anyhow::ensure!(
            kinds.iter().filter(|is| **is).count() == 1,
            "expected operations of one data type: increment; or set, unset and increment_fields; or add and remove; \
             or set_scores, increment_scores and remove_scores"
        );
        let updates = [
            ("increment", increment.map(|by| Ok(Command::Increment { field: None, by }))),
            ("set", set.map(|fields| decode_pairs(&fields, base64).map(Command::SetFields))),
            ("add", add.map(|members| decode_names(&members, base64).map(Command::AddMembers))),
            ("set_scores", set_scores.map(|scores| decode_scores(&scores, base64).map(Command::set_scores))),
        ];
        // Apply removals last, because removing a key's last field or member also clears its expiry.
        let removals = [
            ("unset", unset.map(|fields| decode_names(&fields, base64).map(Command::RemoveFields))),
            ("remove", remove.map(|members| decode_names(&members, base64).map(Command::RemoveMembers))),
            (
                "remove_scores",
                remove_scores.map(|members| decode_names(&members, base64).map(Command::RemoveScores)),
            ),
        ];
        let labeled = |(name, command): (_, Option<anyhow::Result<_>>)| {
            Some(command?.map(|command| ((name, None), command)))
        };
        let field_increments = increment_fields.into_iter().map(|(name, by)| {
            let field = Some(decode_bytes(&name, base64)?);
            Ok((("increment_fields", Some(name)), Command::Increment { field, by }))
        });
        let score_increments = increment_scores.into_iter().map(|(name, by)| {
            let command = Command::increment_score(decode_bytes(&name, base64)?, by.0);
            Ok((("increment_scores", Some(name)), command))
        });
        updates
            .into_iter()
            .filter_map(labeled)
            .chain(field_increments)
            .chain(score_increments)
            .chain(removals.into_iter().filter_map(labeled))
            .collect()
    }
}

pub(crate) async fn post(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let (body, mut permit) = PendingBody::new(&parts.headers, body)
        .read(handle, handle.shared.max_value_bytes, Vec::new())
        .await?;
    let request = WriteRequest::parse(name, parts)?;
    permit.resize(PARSE_MEMORY_FACTOR * body.len()).await?;
    let parsed = crate::body::parse_json(&body).map_err(Into::into).and_then(Operations::commands);
    let parsed = parsed
        .map_err(|error| HttpError::bad_request("bad-operation", format!("{error}; PUT writes a string")))?;
    let (labels, commands): (Vec<_>, Vec<_>) = parsed.into_iter().unzip();

    let (result, _) = request.send(handle, WriteOp::Commands(commands)).await?;
    let mut results = json!({});
    for ((name, field), reply) in labels.into_iter().zip(&result.replies) {
        match (reply, field) {
            (Ok(Reply::Number(number)), Some(field)) => results[name][field] = json!(number),
            (Ok(Reply::Number(number)), None) => results[name] = json!(number),
            (Ok(Reply::Score(score)), Some(member)) => results[name][member] = json!(score.map(JsonScore)),
            (Ok(_), _) => {}
            (Err(error), _) => {
                let code = if *error == CommandError::WrongType { "wrong-type" } else { "bad-increment" };
                let rest = if result.context.is_empty() || result.replies.iter().all(Result::is_err) {
                    "nothing was changed"
                } else {
                    "the other operations in the request were applied"
                };
                return Err(HttpError::new(StatusCode::CONFLICT, code, format!("{name}: {error}; {rest}")));
            }
        }
    }
    let mut response = admin::json_response(&results);
    render::put_write_headers(response.headers_mut(), &result.context, &result);
    // The results are smaller than the parsed commands, so this only shrinks the reservation.
    let _ = permit.try_resize(response.body().size_hint().lower() as usize);
    permit.set_has_written(true);
    Ok(memory::attach(response, permit).await)
}
