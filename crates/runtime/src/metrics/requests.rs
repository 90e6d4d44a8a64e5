//! Metrics for client request latency and event loop stalls.
//!
//! Alerts and the console must agree on what has failed. Each request is therefore classified once, and recorded in
//! both the metrics and the [history](crate::history).

use std::time::Duration;

use gramme_api::{ClientRequest, Response};
use gramme_object::MutationError;
use gramme_quorum::{GetError, PutError, RetryClass};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::Interface;
use super::health::LastHealth;
use crate::driver::Shared;

/// The kind of a client request, used as the `operation` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
#[allow(non_camel_case_types, reason = "the names are the labels' values")]
#[repr(u8)]
pub enum Operation {
    get,
    put,
    delete,
    range,
    list,
    index_query,
    other,
}

impl Operation {
    pub(crate) fn from_request(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Get(_) => Self::get,
            ClientRequest::Put(put) if put.change.is_delete() => Self::delete,
            ClientRequest::Put(_) => Self::put,
            ClientRequest::Range(_) => Self::range,
            ClientRequest::ListKeys(_) => Self::list,
            ClientRequest::IndexQuery(_) => Self::index_query,
            ClientRequest::Properties { .. }
            | ClientRequest::Watch(_)
            | ClientRequest::Lock(_)
            | ClientRequest::Unlock(_)
            | ClientRequest::SetProperties { .. }
            | ClientRequest::RecoveryStatus
            | ClientRequest::AcceptDataLoss
            | ClientRequest::AddJoinedNode { .. }
            | ClientRequest::SetMetadata(_)
            | ClientRequest::Plan(_)
            | ClientRequest::Ring
            | ClientRequest::PauseTransfers(_)
            | ClientRequest::EstimateDataLoss(_)
            | ClientRequest::Leaves { .. }
            | ClientRequest::ExportRange { .. }
            | ClientRequest::AllProperties
            | ClientRequest::Transfers
            | ClientRequest::Explain { .. }
            | ClientRequest::Status => Self::other,
        }
    }
}

/// The outcome of a client request, used as the `result` label. Alerts count only `error` as a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
#[allow(non_camel_case_types, reason = "the names are the labels' values")]
#[repr(u8)]
pub(crate) enum Outcome {
    ok,
    /// The request is invalid, or its precondition is not met.
    rejected,
    /// The request met an overload, and the Redis interface repeats it without telling the client.
    retried,
    /// The cluster could not serve a valid request.
    error,
}

impl Outcome {
    fn of(interface: Interface, response: &Response) -> Self {
        let is_redis = interface == Interface::Redis;
        let of_class = |class: RetryClass| {
            if class == RetryClass::InvalidRequest { Self::rejected } else { Self::error }
        };
        let of_read =
            |error: Option<&GetError>| error.map_or(Self::ok, |error| of_class(error.retry_class()));
        let of_admin = |failed: bool| if failed { Self::error } else { Self::ok };
        match response {
            Response::Get(Err(error)) if is_redis && error.is_overload() => Self::retried,
            Response::Put(Err(error)) | Response::Lock(Err(error))
                if is_redis && error.retry_class() == RetryClass::Overloaded =>
            {
                Self::retried
            }
            Response::Put(Err(PutError::Rejected(MutationError::ClockSkew))) => Self::error,
            Response::Put(Err(error)) | Response::Lock(Err(error)) => of_class(error.retry_class()),
            Response::Get(result) => of_read(result.as_ref().err()),
            Response::ListKeys(result) => of_read(result.as_ref().err()),
            Response::IndexQuery(result) => of_read(result.as_ref().err()),
            Response::Range(result) => of_read(result.as_ref().err()),
            Response::Explain(result) => of_read(result.as_ref().err()),
            Response::Leaves(result) => of_read(result.as_ref().err()),
            Response::ExportRange(result) => of_read(result.as_ref().err()),
            Response::Properties(result) => of_admin(result.is_err()),
            Response::SetProperties(result) => of_admin(result.is_err()),
            Response::Plan(result) => of_admin(result.is_err()),
            Response::EstimateDataLoss(result) => of_admin(result.is_err()),
            Response::Put(Ok(_))
            | Response::Lock(Ok(_))
            | Response::Status(_)
            | Response::RecoveryStatus(_)
            | Response::Accepted
            | Response::Ring { .. }
            | Response::AllProperties(_)
            | Response::Transfers(_) => Self::ok,
        }
    }
}

/// The labels under which a client request's duration is recorded in the latency metric. They are hashed for
/// every request, so each one is a single byte.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    interface: Interface,
    operation: Operation,
    result: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StallLabels {
    cause: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CommandLabels {
    command: String,
}

/// The Prometheus metrics for client requests and event loop stalls, which are measured outside the
/// replica's state machine.
pub struct Metrics {
    /// The latency of client requests, from when the node received them until it responded.
    latency: Family<Labels, Histogram, fn() -> Histogram>,
    /// The number of event loop stalls, by cause.
    stalls: Family<StallLabels, Counter>,
    unsupported_commands: Family<CommandLabels, Counter>,
    script_timeouts: Counter,
    pub(super) last_health: LastHealth,
}

impl Default for Metrics {
    fn default() -> Self {
        // 50 µs to 26 s.
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.000_05, 2.0, 20));
        Self {
            latency: Family::new_with_constructor(histogram),
            stalls: Family::default(),
            unsupported_commands: Family::default(),
            script_timeouts: Counter::default(),
            last_health: LastHealth::default(),
        }
    }
}

impl Metrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "request_duration",
            "Time from when a worker thread accepts a client request until its response is ready",
            Unit::Seconds,
            self.latency.clone(),
        );
        registry.register(
            "event_loop_stalls",
            "Steps that blocked a worker thread for at least 5 milliseconds, by cause",
            self.stalls.clone(),
        );
        registry.register(
            "redis_unsupported_commands",
            "Redis commands that were rejected because they are unsupported or unknown, by name",
            self.unsupported_commands.clone(),
        );
        let help = "Batches of Lua scripts or transactions that were stopped at their CPU time limit";
        registry.register("redis_script_timeouts", help, self.script_timeouts.clone());
    }

    /// Counts a batch of scripts that was stopped at its CPU time limit.
    pub fn record_script_timeout(&self) {
        self.script_timeouts.inc();
    }

    /// Counts a call of an unsupported Redis command.
    ///
    /// The caller must limit the number of different names, and pass only names that need no escaping.
    pub fn record_unsupported_command(&self, command: String) {
        self.unsupported_commands.get_or_create(&CommandLabels { command }).inc();
    }

    /// Records a stall of a worker's event loop.
    pub(crate) fn record_stall(&self, cause: String) {
        self.stalls.get_or_create(&StallLabels { cause }).inc();
    }

    pub(super) fn observe(
        &self,
        interface: Interface,
        operation: Operation,
        result: Outcome,
        latency: Duration,
    ) {
        self.latency.get_or_create(&Labels { interface, operation, result }).observe(latency.as_secs_f64());
    }
}

impl Shared {
    /// Records the duration and outcome of a client request.
    pub(crate) fn record_request(
        &self,
        interface: Interface,
        operation: Operation,
        response: &Response,
        latency: Duration,
    ) {
        self.record_outcome(interface, operation, Outcome::of(interface, response), latency);
    }

    /// Counts a request as failed because the Redis interface has stopped retrying it.
    pub(crate) fn record_retries_exhausted(&self, operation: Operation) {
        self.record_outcome(Interface::Redis, operation, Outcome::error, Duration::ZERO);
    }

    fn record_outcome(
        &self,
        interface: Interface,
        operation: Operation,
        outcome: Outcome,
        latency: Duration,
    ) {
        self.metrics.observe(interface, operation, outcome, latency);
        self.history.observe(operation, outcome, latency);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_of_cluster_are_errors() {
        for (interface, error, expected) in [
            (Interface::Http, PutError::Rejected(MutationError::NotFound), Outcome::rejected),
            (Interface::Redis, PutError::ReadOnly, Outcome::rejected),
            (Interface::Redis, PutError::Overloaded, Outcome::retried),
            (Interface::Http, PutError::Overloaded, Outcome::error),
            (Interface::Redis, PutError::DiskFull, Outcome::error),
            (Interface::Native, PutError::Rejected(MutationError::ClockSkew), Outcome::error),
        ] {
            assert_eq!(Outcome::of(interface, &Response::Put(Err(error))), expected);
        }
    }
}
