//! A small HTTP client for tests, with assertions on responses.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::index::{BuildState, IndexInfo, IndexState, QueryResponse};
use gramme_admin::ring::{RingResponse, TransfersResponse};
use gramme_admin::ring_change::{Change, Changes};
use gramme_admin::status::{MemberStatus, NodeState, StatusResponse};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::openapi::Openapi;
use crate::{Endpoint, wait_for};

/// The number of connections that [`HttpClient::with_keep_alive`] keeps open.
const KEEP_ALIVE_CONNECTIONS: usize = 8;

/// An HTTP client for one node.
#[derive(Clone)]
pub struct HttpClient {
    endpoint: Endpoint,
    agent: ureq::Agent,
    /// The OpenAPI specification that every response is validated against, if set.
    openapi: Option<Openapi>,
}

/// An HTTP response with its complete body.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: ureq::http::HeaderMap,
    pub body: Vec<u8>,
}

/// The names and values of request headers.
pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// The `Content-Type` header required by requests under `/admin/`.
pub const JSON: Headers<'static> = &[("content-type", "application/json")];

impl HttpClient {
    /// Returns a client that opens a connection for each request.
    pub fn new(endpoint: impl Into<Endpoint>) -> Self {
        Self::with_pool(endpoint.into(), 0)
    }

    /// Returns a client that keeps up to `idle` connections open, and shares them with its clones.
    pub(crate) fn with_pool(endpoint: Endpoint, idle: usize) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(endpoint.timeout.or(Some(Duration::from_secs(20))))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .max_idle_connections(idle)
            .max_idle_connections_per_host(idle)
            .tls_config(endpoint.http_tls_config())
            .build()
            .into();
        Self { endpoint, agent, openapi: None }
    }

    /// Returns a client that reuses its connections, so that a measurement does not include opening them.
    pub fn with_keep_alive(self) -> Self {
        Self { openapi: self.openapi, ..Self::with_pool(self.endpoint, KEEP_ALIVE_CONNECTIONS) }
    }

    /// Returns the address and credentials that the client uses.
    pub const fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the full URL of `path` on this node.
    pub fn address(&self, path: &str) -> String {
        let scheme = if self.endpoint.ca.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.endpoint)
    }

    /// Returns a client that validates every response against the OpenAPI specification.
    pub fn with_openapi(self, openapi: &Openapi) -> Self {
        Self { openapi: Some(openapi.clone()), ..self }
    }

    /// Sends a request with the endpoint's secret, unless `headers` has another `Authorization` header.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &[u8],
    ) -> anyhow::Result<HttpResponse> {
        let mut request = ureq::http::Request::builder().method(method).uri(self.address(path));
        if let Some(secret) = &self.endpoint.secret
            && !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("authorization"))
        {
            request = request.header("authorization", format!("Bearer {secret}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let sent = if matches!(method, "PUT" | "POST" | "PATCH") {
            self.agent.run(request.body(body)?)
        } else {
            self.agent.run(request.body(())?)
        };
        let mut raw = sent.with_context(|| format!("{method} {path}"))?;
        let body = raw.body_mut().with_config().limit(200 << 20).read_to_vec()?;
        let response = HttpResponse { status: raw.status().as_u16(), headers: raw.headers().clone(), body };
        if let Some(openapi) = &self.openapi {
            let kind = response.header("content-type").unwrap_or_default();
            let checked = openapi.check(method, path, response.status, kind, &response.body);
            checked
                .with_context(|| format!("the response to {method} {path} does not match /openapi.yaml"))?;
        }
        Ok(response)
    }

    /// Sends a `GET` request.
    pub fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.send("GET", path, &[], b"")
    }

    /// Returns the node's metrics in the OpenMetrics text format.
    pub fn metrics(&self) -> anyhow::Result<String> {
        Ok(String::from_utf8(self.get("/metrics")?.assert_status(200)?.body)?)
    }

    /// Returns the value of a series in `/metrics`, given its full name and labels. Fails if there is no such series.
    pub fn metric(&self, series: &str) -> anyhow::Result<f64> {
        let metrics = self.metrics()?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("/metrics has no series {series}"))?.parse()?)
    }

    /// Returns an integer from `/stats`. Fails if there is no such entry.
    ///
    /// Use `name/value` to select one value of a metric's label, as in `open_connections/http`.
    pub fn stat(&self, name: &str) -> anyhow::Result<u64> {
        let stats = self.get("/stats")?.assert_status(200)?.json()?;
        let value = stats.pointer(&format!("/{name}")).and_then(Value::as_u64);
        value.with_context(|| format!("/stats has no integer {name}"))
    }

    /// Sends a `PUT` request with a `text/plain` body and additional headers.
    pub fn put(&self, path: &str, headers: Headers<'_>, body: &[u8]) -> anyhow::Result<HttpResponse> {
        let mut all = vec![("content-type", "text/plain")];
        all.extend_from_slice(headers);
        self.send("PUT", path, &all, body)
    }

    fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_slice(&self.get(path)?.assert_status(200)?.body)?)
    }

    /// Returns the node's view of the cluster.
    pub fn status(&self) -> anyhow::Result<StatusResponse> {
        self.get_json("/admin/status")
    }

    /// Returns the node's current layout.
    pub fn ring(&self) -> anyhow::Result<RingResponse> {
        self.get_json("/admin/ring")
    }

    /// Returns the progress of partition transfers.
    pub fn transfers(&self) -> anyhow::Result<TransfersResponse> {
        self.get_json("/admin/transfers")
    }

    /// Returns the definition and state of the secondary index at `path`.
    pub fn index(&self, path: &str) -> anyhow::Result<IndexInfo> {
        self.get_json(path)
    }

    /// Returns `true` if the secondary index at `path` can be queried, and every member has built it.
    pub fn is_index_built(&self, path: &str) -> bool {
        self.index(path).is_ok_and(|index| {
            index.state == IndexState::Ready && index.nodes.iter().all(|node| node.state == BuildState::Ready)
        })
    }

    /// Returns one page of an index query, given its path and parameters.
    pub fn index_page(&self, path: &str) -> anyhow::Result<QueryResponse<Map<String, Value>>> {
        self.get_json(path)
    }

    /// Adds changes to the node's plan.
    pub fn stage(&self, changes: &[Change]) -> anyhow::Result<HttpResponse> {
        self.send("POST", "/admin/plan", JSON, &serde_json::to_vec(&Changes { changes: changes.to_vec() })?)
    }

    /// Commits the node's plan.
    pub fn commit(&self) -> anyhow::Result<HttpResponse> {
        self.send("POST", "/admin/plan/commit", JSON, b"")
    }

    /// Stages and commits changes. Fails if either step is rejected.
    pub fn change_layout(&self, changes: &[Change]) -> anyhow::Result<()> {
        self.stage(changes)?.assert_status(200)?;
        self.commit()?.assert_status(200).map(drop)
    }

    /// Waits until the node's status meets `condition`. On timeout, the error includes the last status.
    pub fn wait_for_status(
        &self,
        description: &str,
        condition: impl Fn(&StatusResponse) -> bool,
    ) -> anyhow::Result<()> {
        let mut seen = None;
        wait_for(description, || seen.insert(self.status()).as_ref().is_ok_and(&condition))
            .with_context(|| format!("last status: {seen:?}"))
    }

    /// Waits until the node is ready and sees all nodes as alive and quorum-eligible.
    pub fn wait_until_ready(&self) -> anyhow::Result<()> {
        let is_eligible =
            |node: &MemberStatus| node.state == NodeState::Alive && node.quorum_eligible == Some(true);
        self.wait_for_status("the node sees all nodes as alive and quorum-eligible", |status| {
            status.ready && status.nodes.iter().all(is_eligible)
        })
    }

    /// Waits until the node detects that at least `count` peers are down.
    ///
    /// Until then, a write that it forwards to one of them fails with an unknown outcome. This includes every write
    /// that depends on the current value, such as a delete without a context.
    pub fn wait_until_peers_down(&self, count: usize) -> anyhow::Result<()> {
        self.wait_for_status("the node detects that its peers are down", |status| {
            status.nodes.iter().filter(|node| node.state != NodeState::Alive).count() >= count
        })
    }
}

impl HttpResponse {
    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the causal context from the `x-gramme-context` header. Fails if the header is missing.
    pub fn context(&self) -> anyhow::Result<&str> {
        self.header("x-gramme-context").with_context(|| format!("the response has no context: {self:?}"))
    }

    /// Parses the body as JSON.
    pub fn json(&self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| String::from_utf8_lossy(&self.body).into_owned())
    }

    /// Checks that the response has the given HTTP status code.
    pub fn assert_status(self, status: u16) -> anyhow::Result<Self> {
        ensure!(
            self.status == status,
            "expected status {status}, got {}: {}",
            self.status,
            String::from_utf8_lossy(&self.body)
        );
        Ok(self)
    }

    /// Checks that the response is an error with the given status and code, a message and details.
    ///
    /// Only the response for a deleted key may carry a context.
    pub fn assert_error(self, status: u16, code: &str) -> anyhow::Result<Self> {
        let response = self.assert_status(status)?;
        let body = response.json()?;
        ensure!(body["error"] == code, "expected error {code}: {body}");
        ensure!(
            body["message"].as_str().is_some_and(|message| !message.is_empty()),
            "the error has no message: {body}"
        );
        ensure!(body["detail"].is_object(), "the error has no detail: {body}");
        let is_tombstone = response.header("x-riak-deleted").is_some();
        ensure!(
            is_tombstone || response.header("x-gramme-context").is_none(),
            "an error response must not have a context"
        );
        Ok(response)
    }

    /// Checks that the response has the given body.
    pub fn assert_body(self, body: &[u8]) -> anyhow::Result<Self> {
        ensure!(self.body == body, "unexpected body: {:?}", String::from_utf8_lossy(&self.body));
        Ok(self)
    }

    /// Checks that a header has the given value.
    pub fn assert_header(self, name: &str, value: &str) -> anyhow::Result<Self> {
        ensure!(
            self.header(name) == Some(value),
            "header {name} is {:?}, expected {value}",
            self.header(name)
        );
        Ok(self)
    }
}
