//! A small HTTP client for tests, with assertions on responses.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::openapi::Openapi;

/// An HTTP client for one node.
#[derive(Clone)]
pub(crate) struct HttpClient {
    base: String,
    agent: ureq::Agent,
    /// The OpenAPI specification that every response is validated against, if set.
    openapi: Option<Openapi>,
}

/// An HTTP response with its complete body.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: ureq::http::HeaderMap,
    pub(crate) body: Vec<u8>,
}

pub(crate) type Headers<'a> = &'a [(&'a str, &'a str)];

/// The `Content-Type` header required by requests under `/admin/`.
pub(crate) const JSON: Headers<'static> = &[("content-type", "application/json")];

impl HttpClient {
    pub(crate) fn new(address: &str) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(Duration::from_secs(20)))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .max_idle_connections(0)
            .build()
            .into();
        Self { base: format!("http://{address}"), agent, openapi: None }
    }

    /// Returns the full URL of `path` on this node.
    pub(crate) fn address(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Returns a client that validates every response against the OpenAPI specification.
    pub(crate) fn with_openapi(self, openapi: &Openapi) -> Self {
        Self { openapi: Some(openapi.clone()), ..self }
    }

    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &[u8],
    ) -> anyhow::Result<HttpResponse> {
        let mut request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", self.base));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let sent = if matches!(method, "PUT" | "POST") {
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

    pub(crate) fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.send("GET", path, &[], b"")
    }

    /// Returns the node's metrics in the OpenMetrics text format.
    pub(crate) fn metrics(&self) -> anyhow::Result<String> {
        Ok(String::from_utf8(self.get("/metrics")?.assert_status(200)?.body)?)
    }

    /// Returns the value of a series in `/metrics`, given its full name and labels. Fails if there is no such series.
    pub(crate) fn metric(&self, series: &str) -> anyhow::Result<f64> {
        let metrics = self.metrics()?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("/metrics has no series {series}"))?.parse()?)
    }

    /// Returns an integer from `/stats`. Fails if there is no such entry.
    ///
    /// Use `name/value` to select one value of a metric's label, as in `open_connections/http`.
    pub(crate) fn stat(&self, name: &str) -> anyhow::Result<u64> {
        let stats = self.get("/stats")?.assert_status(200)?.json()?;
        let value = stats.pointer(&format!("/{name}")).and_then(Value::as_u64);
        value.with_context(|| format!("/stats has no integer {name}"))
    }

    /// Sends a `PUT` request with a `text/plain` body and additional headers.
    pub(crate) fn put(&self, path: &str, headers: Headers<'_>, body: &[u8]) -> anyhow::Result<HttpResponse> {
        let mut all = vec![("content-type", "text/plain")];
        all.extend_from_slice(headers);
        self.send("PUT", path, &all, body)
    }
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the causal context from the `x-gramme-context` header. Fails if the header is missing.
    pub(crate) fn context(&self) -> anyhow::Result<&str> {
        self.header("x-gramme-context").with_context(|| format!("the response has no context: {self:?}"))
    }

    pub(crate) fn json(&self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| String::from_utf8_lossy(&self.body).into_owned())
    }

    /// Checks that the response has the given HTTP status code.
    pub(crate) fn assert_status(self, status: u16) -> anyhow::Result<Self> {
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
    pub(crate) fn assert_error(self, status: u16, code: &str) -> anyhow::Result<Self> {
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

    pub(crate) fn assert_body(self, body: &[u8]) -> anyhow::Result<Self> {
        ensure!(self.body == body, "unexpected body: {:?}", String::from_utf8_lossy(&self.body));
        Ok(self)
    }

    pub(crate) fn assert_header(self, name: &str, value: &str) -> anyhow::Result<Self> {
        ensure!(
            self.header(name) == Some(value),
            "header {name} is {:?}, expected {value}",
            self.header(name)
        );
        Ok(self)
    }
}
