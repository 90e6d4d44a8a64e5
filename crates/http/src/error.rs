//! HTTP error responses, each with a status, a stable error code, a message and machine-readable details.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::error::{ErrorBody, ErrorDetail, FailedReplica};
use gramme_api::PropertiesError;
use gramme_object::{KeyError, MutationError};
use gramme_quorum::{GetError, PutError, QuorumNotMet};
use gramme_runtime::requests::RequestError;
use hyper::http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::accept;
use crate::admin::{id_strings, json_line};

#[derive(Debug)]
pub(crate) struct HttpError {
    status: StatusCode,
    code: String,
    message: String,
    /// The machine-readable details of the HTTP error, boxed to keep `Result<_, HttpError>` small.
    detail: Box<ErrorDetail>,
    headers: Vec<(header::HeaderName, HeaderValue)>,
}

impl HttpError {
    pub(crate) fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        let code = code.to_owned();
        let message = message.into();
        Self { status, code, message, detail: Box::default(), headers: Vec::new() }
    }

    /// Returns `true` if the same request may succeed when retried.
    pub(crate) fn is_transient(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS || self.status.is_server_error()
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn map_message(self, change: impl FnOnce(&str) -> String) -> Self {
        Self { message: change(&self.message), ..self }
    }

    fn with_detail(mut self, detail: ErrorDetail) -> Self {
        *self.detail = detail;
        self
    }

    /// Marks the HTTP error to show that the failed request may have been applied, fully or in part.
    pub(crate) fn with_may_be_stored(mut self) -> Self {
        self.detail.may_be_stored = Some(true);
        self
    }

    /// Marks the HTTP error to show that the failed request has changed nothing.
    pub(crate) fn with_nothing_stored(mut self) -> Self {
        self.detail.may_be_stored = Some(false);
        self
    }

    /// Makes the HTTP error the last response on its connection.
    pub(crate) fn closing(self) -> Self {
        self.with_header(header::CONNECTION, HeaderValue::from_static("close"))
    }

    pub(crate) fn with_header(mut self, name: header::HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub(crate) fn bad_request(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(crate) fn bad_path(message: &str) -> Self {
        Self::bad_request("bad-path", message)
    }

    pub(crate) fn no_such_resource(path: &str) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "no-such-resource",
            format!("no such resource: {path}; GET / lists the resources"),
        )
    }

    pub(crate) fn method(allowed: &'static str) -> Self {
        let error =
            Self::new(StatusCode::METHOD_NOT_ALLOWED, "method-not-allowed", format!("allowed: {allowed}"));
        error.with_header(header::ALLOW, HeaderValue::from_static(allowed))
    }

    pub(crate) fn not_found(message: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not-found", message)
    }

    pub(crate) fn too_large(limit: u64, message: String) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "value-too-large", message)
            .with_detail(ErrorDetail::with_limit(limit))
    }

    /// Creates the error that closes a connection because the connection limit is reached.
    pub(crate) fn too_many_connections(limit: usize) -> Self {
        let message = format!(
            "the node has reached its limit of {limit} connections (max_connections); nothing was changed. \
             Retry later or on another node"
        );
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "too-many-connections", message)
            .with_detail(ErrorDetail::with_limit(limit as u64))
            .closing()
    }

    pub(crate) fn precondition(message: &str) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "precondition-failed", message)
    }

    /// Creates the error for a request that failed because the node is shutting down or its thread has
    /// exited.
    pub(crate) fn shutting_down(is_write: bool) -> Self {
        let code = if is_write { "outcome-unknown" } else { "shutting-down" };
        let message = if is_write {
            "the node is shutting down; the write may be stored and become visible later"
        } else {
            "the node is shutting down; retry on another node"
        };
        let error = Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message);
        if is_write { error.with_detail(ErrorDetail::outcome_unknown()) } else { error }
    }

    pub(crate) fn busy(message: String) -> Self {
        let error = Self::new(StatusCode::TOO_MANY_REQUESTS, "busy", message);
        error.with_header(header::RETRY_AFTER, HeaderValue::from_static("1"))
    }

    pub(crate) const fn status(&self) -> StatusCode {
        self.status
    }

    pub(crate) fn render(self, as_text: bool) -> Response {
        self.with_body(|Self { code, message, detail, .. }| {
            let (content_type, body) = if as_text {
                ("text/plain; charset=utf-8", format!("{code}: {message}\n"))
            } else {
                let body =
                    ErrorBody { detail: (**detail).clone(), error: code.clone(), message: message.clone() };
                ("application/json", json_line(&body))
            };
            let mut response = Response::new(Body::from(body));
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
            response
        })
    }

    /// Adds the status and the headers of the error to the response that `describe` builds for it.
    pub(crate) fn with_body(self, describe: impl FnOnce(&Self) -> Response) -> Response {
        let mut response = describe(&self);
        *response.status_mut() = self.status;
        for (name, value) in self.headers {
            response.headers_mut().insert(name, value);
        }
        response
    }
}

/// Returns `true` if the client prefers plain text to JSON.
pub(crate) fn wants_text(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT)
        && accept::weight(headers, "text", "plain") > accept::weight(headers, "application", "json")
}

fn quorum_detail(not_met: &QuorumNotMet, is_write: bool) -> ErrorDetail {
    let failed = not_met
        .failed
        .iter()
        .map(|(node, error)| FailedReplica { node: node.to_string(), reason: error.to_string() });
    ErrorDetail {
        may_be_stored: Some(is_write),
        required: Some(not_met.required),
        responded: Some(id_strings(&not_met.responded)),
        failed: Some(failed.collect()),
        ..ErrorDetail::default()
    }
}

impl From<KeyError> for HttpError {
    fn from(error: KeyError) -> Self {
        Self::bad_request("bad-key", error.to_string())
    }
}

impl From<RequestError> for HttpError {
    fn from(failed: RequestError) -> Self {
        match failed {
            RequestError::Get(error) => error.into(),
            RequestError::Put(error) => error.into(),
            RequestError::Precondition(precondition) => Self::precondition(&precondition.to_string()),
            RequestError::UnknownPartition => Self::new(
                StatusCode::CONFLICT,
                "no-such-partition",
                "there is no such partition, or the hash range is outside it; `/admin/status` shows \
                 the number of partitions",
            ),
            RequestError::MalformedRow(key) => {
                Self::bad_request("bad-body", format!("the object for {key} is malformed"))
            }
            RequestError::ShuttingDown { is_write } => Self::shutting_down(is_write),
        }
    }
}

impl From<GetError> for HttpError {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn from(error: GetError) -> Self {
        let code = error.code();
        let message = error.to_string();
        match error {
            GetError::InvalidRange
            | GetError::InvalidQuorum(_)
            | GetError::InvalidQuery(_)
            | GetError::StaleCursor
            | GetError::KeyIsStrict
            | GetError::UnknownType(_)
            | GetError::Context(_) => Self::bad_request(code, message),
            GetError::UnknownIndex(_) => Self::new(StatusCode::NOT_FOUND, code, message),
            GetError::Unavailable(not_met) | GetError::IndexBuilding(not_met) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message)
                    .with_detail(quorum_detail(&not_met, false))
            }
            GetError::Overloaded => Self::busy(message),
            GetError::SessionNotSatisfied
            | GetError::Interrupted(_)
            | GetError::ClockSkew
            | GetError::Other => Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message),
            _ => Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message),
        }
    }
}

impl From<PutError> for HttpError {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn from(error: PutError) -> Self {
        let code = error.code();
        let message = error.to_string();
        let unavailable = || Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message.clone());
        match error {
            PutError::InvalidQuorum(_)
            | PutError::UnknownType(_)
            | PutError::Context(_)
            | PutError::RequestReused
            | PutError::KeyIsStrict
            | PutError::Unsupported
            | PutError::NeedsUpgrade(_)
            | PutError::Content => Self::bad_request(code, message),
            PutError::Rejected(mutation_error) => from_mutation_error(mutation_error, code, message),
            PutError::ReadOnly => Self::new(StatusCode::FORBIDDEN, code, message),
            PutError::ValueTooLarge { limit } => Self::too_large(limit, message),
            PutError::ReadFailed(read) => Self { message, ..Self::from(read) },
            PutError::Unavailable(not_met) => unavailable().with_detail(quorum_detail(&not_met, true)),
            PutError::OutcomeUnknown(node) => unavailable().with_detail(ErrorDetail {
                coordinator: Some(node.id.to_string()),
                ..ErrorDetail::outcome_unknown()
            }),
            PutError::NoCoordinator(not_met) | PutError::ReadQuorumNotMet(not_met) => {
                unavailable().with_detail(quorum_detail(&not_met, false))
            }
            PutError::Overloaded | PutError::CoordinatorOverloaded(_) => Self::busy(message),
            PutError::DiskFull
            | PutError::Disk
            | PutError::UnverifiedValue
            | PutError::ClockSkew
            | PutError::Interrupted(_) => unavailable(),
            PutError::Unconfirmed(_) | PutError::Other => {
                unavailable().with_detail(ErrorDetail::outcome_unknown())
            }
            _ => unavailable().with_detail(ErrorDetail::outcome_unknown()),
        }
    }
}

/// Converts the rejection of a write, based on the key's current state, to an HTTP error.
#[warn(clippy::wildcard_enum_match_arm)]
fn from_mutation_error(mutation_error: MutationError, code: &str, message: String) -> HttpError {
    let (status, detail) = match mutation_error {
        MutationError::PreconditionFailed(_) => (StatusCode::PRECONDITION_FAILED, ErrorDetail::default()),
        MutationError::NotFound => (StatusCode::NOT_FOUND, ErrorDetail::default()),
        MutationError::TooLarge { limit } => (StatusCode::PAYLOAD_TOO_LARGE, ErrorDetail::with_limit(limit)),
        MutationError::ExpiryInPast
        | MutationError::NotCrdtBucket
        | MutationError::TooManyCommands
        | MutationError::ScriptTimeout { .. }
        | MutationError::RepliesTooLarge { .. } => (StatusCode::BAD_REQUEST, ErrorDetail::default()),
        MutationError::ClockSkew => (StatusCode::SERVICE_UNAVAILABLE, ErrorDetail::default()),
        MutationError::HasSiblings(siblings) => {
            (StatusCode::CONFLICT, ErrorDetail { siblings: Some(siblings), ..ErrorDetail::default() })
        }
        MutationError::TooManySiblings { siblings, limit } => (
            StatusCode::CONFLICT,
            ErrorDetail { siblings: Some(siblings), ..ErrorDetail::with_limit(limit.into()) },
        ),
        MutationError::SiblingsTooLarge { bytes, limit } => {
            (StatusCode::CONFLICT, ErrorDetail { bytes: Some(bytes), ..ErrorDetail::with_limit(limit) })
        }
        _ => (StatusCode::BAD_REQUEST, ErrorDetail::default()),
    };
    HttpError::new(status, code, message).with_detail(detail)
}

impl From<PropertiesError> for HttpError {
    fn from(error: PropertiesError) -> Self {
        let message = error.to_string();
        match error {
            PropertiesError::UnknownType(_) => Self::bad_request("unknown-bucket-type", message),
            PropertiesError::Invalid(_) => Self::bad_request("bad-property", message),
            PropertiesError::Unacknowledged { missing } => {
                let missing = Some(missing.iter().map(|node| node.id.to_string()).collect());
                let detail = ErrorDetail { missing, ..ErrorDetail::default() };
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "properties-unacknowledged", message)
                    .with_detail(detail)
            }
            PropertiesError::Conflict => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "properties-conflict", message)
            }
            PropertiesError::TooMany { .. } => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "too-many-properties", message)
            }
            PropertiesError::IndexExists(_) => Self::new(StatusCode::CONFLICT, "index-exists", message),
            PropertiesError::UnknownIndex(_) => Self::new(StatusCode::NOT_FOUND, "unknown-index", message),
            PropertiesError::NoMajority => Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message),
            PropertiesError::Revoked => gramme_runtime::access::AuthError::WrongSecret.into(),
            PropertiesError::Busy => Self::new(StatusCode::SERVICE_UNAVAILABLE, "properties-busy", message),
        }
    }
}
