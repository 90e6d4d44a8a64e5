//! The HTTP client of the CLI, with failover between nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::error::ErrorBody;
use gramme_admin::local_admin::{LocalAdminKey, local_admin_key, random_nonce};
use gramme_admin::status::StatusResponse;
use gramme_config::config::{Config, DEFAULT_CONFIG_FILE, env_configures_node, load};
use gramme_config::exit::{
    NOT_FOUND, OUTCOME_UNKNOWN, REJECTED, UNREACHABLE, USAGE, exit_error, unavailable_error,
};
use gramme_object::limits;
use gramme_transport::raw::SERVER_NAME;
use gramme_transport::rustls::{self, CertificateError};
use serde::de::DeserializeOwned;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

use crate::cluster_file::ClusterFile;
use crate::endpoint::{Endpoint, secret};

/// The extra time that the CLI waits beyond the request timeout for the node's response.
const TIMEOUT_GRACE: Duration = Duration::from_millis(500);
/// The TCP connect timeout. It is short because a nearby node accepts immediately or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RENEW_HINT: &str = " (renew it with `gramme certificate renew --config FILE` on the node's machine, or replace \
     the node's `tls_cert_file` if that is set)";
const CACERT_HINT: &str = ". Save the output of `gramme certificate show-ca` on a node, and pass that file with --cacert or \
     GRAMME_CACERT";
/// The timeout for a `/livez` probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The sentinel index that means the HTTP client has not yet chosen a node to try first.
const NO_PREFERRED_NODE: usize = usize::MAX;
/// The maximum size of a response body, which can contain many siblings.
const MAX_RESPONSE_BYTES: u64 = limits::MAX_VALUE_BYTES as u64 * 100;
/// The error codes of administrative changes that may have taken effect. Writes of keys set `may_be_stored` instead.
const OUTCOME_UNKNOWN_CODES: [&str; 4] =
    ["already-committed", "commit-outcome-unknown", "layout-changed", "properties-unacknowledged"];
/// The path of a `POST` request that never changes anything.
pub(crate) const PREVIEW_PATH: &str = "/admin/plan/preview";

/// The end of the query of a request that changes nothing, although it is not a `GET`.
pub(crate) const DRY_RUN: &str = "&dry_run=true";

/// Set once this process has changed the cluster or a node's files, or may have.
static MAY_HAVE_WRITTEN: AtomicBool = AtomicBool::new(false);

/// Returns `true` if any request of this process has changed the cluster, or may have.
///
/// Many commands send several requests, so the last error alone does not show whether the command changed anything.
pub(crate) fn may_have_written() -> bool {
    MAY_HAVE_WRITTEN.load(Ordering::Relaxed)
}

/// Records that this command may have changed state, so a later failure means "outcome unknown".
pub(crate) fn record_change() {
    MAY_HAVE_WRITTEN.store(true, Ordering::Relaxed);
}

/// A node's complete response.
pub(crate) struct HttpResponse {
    /// Whether the request could change the cluster.
    is_write: bool,
    pub(crate) status: u16,
    headers: ureq::http::HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    /// Returns the value of a header, or `None` if it is absent or not ASCII.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns `true` if the request was a write that took effect, or may have.
    fn may_have_written(&self) -> bool {
        if !self.is_write {
            return false;
        }
        if self.status < 300 {
            return true;
        }
        match self.error_body() {
            Some(body) => {
                body.detail.may_be_stored == Some(true)
                    || OUTCOME_UNKNOWN_CODES.contains(&body.error.as_str())
            }
            // The response is from a proxy, which may have forwarded the request.
            None => self.status >= 500,
        }
    }

    /// Returns `true` if the node has rejected the request because it is stopping or leaving the cluster.
    fn is_from_stopping_node(&self) -> bool {
        self.status == 503 && self.has_error_code("shutting-down") && !self.may_have_written()
    }

    /// Returns the JSON error body, or `None` if the body has another format.
    pub(crate) fn error_body(&self) -> Option<ErrorBody> {
        serde_json::from_slice(&self.body).ok()
    }

    /// Returns `true` if the body is a JSON error with this code.
    pub(crate) fn has_error_code(&self, code: &str) -> bool {
        self.error_body().is_some_and(|body| body.error == code)
    }

    /// Converts an unsuccessful HTTP response to an error with the matching CLI exit code.
    pub(crate) fn error(&self) -> anyhow::Error {
        let body = self.error_body();
        let text = String::from_utf8_lossy(&self.body);
        let message = body.as_ref().map_or(text.trim(), |body| body.message.as_str());
        let code = body.as_ref().map_or("error", |body| body.error.as_str());
        let exit = match self.status {
            _ if self.may_have_written() => OUTCOME_UNKNOWN,
            400 => USAGE,
            404 => NOT_FOUND,
            _ => REJECTED,
        };
        let message = format!("{message} ({code}, HTTP {})", self.status);
        match self.status {
            408 | 429 | 500.. => unavailable_error(exit, message),
            _ => exit_error(exit, message),
        }
    }
}

/// Deserializes the JSON body of a successful admin response.
pub(crate) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(body)
        .context("cannot parse the response; the node may be running a different version of Gramme")
}

/// A blocking HTTP client that tries a list of nodes in order.
pub(crate) struct HttpClient {
    addresses: Vec<String>,
    scheme: &'static str,
    auth: Auth,
    /// The index of the last node to respond, tried first so that writes avoid a hung node.
    preferred: AtomicUsize,
    /// Whether any request of this HTTP client has received a response.
    has_response: AtomicBool,
    timeout: Duration,
    probe_timeout: Duration,
    agent: ureq::Agent,
}

/// A resolver that connects to the local node, whichever host a URL names.
#[derive(Debug)]
struct LocalNode(SocketAddr);

impl Resolver for LocalNode {
    fn resolve(
        &self,
        _: &ureq::http::Uri,
        _: &ureq::config::Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let mut addresses = self.empty();
        addresses.push(self.0);
        Ok(addresses)
    }
}

/// The method by which the CLI authenticates its requests.
enum Auth {
    None,
    Bearer(String),
    /// Signs each request with a key derived from the local node's private key.
    LocalAdmin(LocalAdminKey),
}

/// A request that can be sent to any node. The path includes the query.
#[derive(Default)]
pub(crate) struct HttpRequest<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'a str, String)>,
    pub(crate) body: Vec<u8>,
}

impl HttpRequest<'_> {
    /// Creates a `POST` request with a JSON body.
    pub(crate) fn json(path: &str, body: Vec<u8>) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { method: "POST", path: path.to_owned(), headers, body }
    }

    fn is_write(&self) -> bool {
        self.method != "GET" && self.path != PREVIEW_PATH && !self.path.ends_with(DRY_RUN)
    }
}

impl HttpClient {
    /// Creates a client for the nodes of `endpoint`, whose requests time out shortly after `timeout`.
    pub(crate) fn new(endpoint: &Endpoint, timeout: Duration) -> anyhow::Result<Self> {
        let own = endpoint.config.clone().or_else(|| local_node_config(endpoint));
        let local_admin =
            own.map(|path| local_admin_endpoint(&path, endpoint.ignores_environment)).transpose()?;
        let given_ca = endpoint.cacert.as_ref();
        let (endpoint, key) =
            local_admin.as_ref().map_or((endpoint, None), |(node, key, _)| (node, Some(*key)));
        let addresses = match &endpoint.nodes[..] {
            [] => ClusterFile::last()?.nodes.into_iter().map(|node| node.http).collect(),
            nodes => nodes.iter().map(|node| address(node)).collect::<Result<_, _>>()?,
        };
        let input = if key.is_some() { None } else { secret()? };
        let auth = match (key, input) {
            (Some(key), _) => Auth::LocalAdmin(key),
            (None, Some(secret)) => Auth::Bearer(secret),
            (None, None) => Auth::None,
        };
        let schemes =
            ["http://", "https://"].map(|scheme| endpoint.nodes.iter().any(|node| node.starts_with(scheme)));
        if schemes == [true, true] {
            return Err(exit_error(USAGE, "--endpoint cannot mix http:// and https:// addresses"));
        }
        // Never send a secret to another machine unencrypted, unless the address explicitly starts with
        // `http://`.
        let is_exposed = |node: &String| !node.starts_with("http://") && !is_local(node);
        let is_encrypted = endpoint.cacert.is_some()
            || endpoint.nodes.iter().any(|node| node.starts_with("https://"))
            || matches!(auth, Auth::Bearer(_)) && endpoint.nodes.iter().any(is_exposed);
        let roots = match &endpoint.cacert {
            Some(path) => {
                let mut roots = load_root_certs(path)?;
                if let Some(given) = given_ca.filter(|given| *given != path) {
                    roots.extend(load_root_certs(given)?);
                }
                RootCerts::new_with_certs(&roots)
            }
            None => RootCerts::WebPki,
        };
        let tls =
            TlsConfig::builder().unversioned_rustls_crypto_provider(gramme_transport::ring_provider().into());
        let config = ureq::Agent::config_builder()
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .tls_config(tls.root_certs(roots).build())
            .build();
        let agent = match &local_admin {
            Some((_, _, http)) => {
                ureq::Agent::with_parts(config, DefaultConnector::default(), LocalNode(*http))
            }
            None => config.into(),
        };
        let scheme = if is_encrypted { "https" } else { "http" };
        Ok(Self {
            addresses,
            scheme,
            auth,
            preferred: AtomicUsize::new(NO_PREFERRED_NODE),
            has_response: AtomicBool::new(false),
            timeout,
            probe_timeout: PROBE_TIMEOUT,
            agent,
        })
    }

    /// Returns `true` if the client authenticates with a node's key instead of a user's secret.
    pub(crate) const fn is_local_admin(&self) -> bool {
        matches!(self.auth, Auth::LocalAdmin(_))
    }

    /// Returns `true` if a node has responded to any request of this client.
    pub(crate) fn has_response(&self) -> bool {
        self.has_response.load(Ordering::Relaxed)
    }

    /// Returns the number of nodes that the client can send requests to.
    pub(crate) const fn node_count(&self) -> usize {
        self.addresses.len()
    }

    /// Returns `true` if the client has no other node to fail over to.
    pub(crate) const fn is_single_node(&self) -> bool {
        self.addresses.len() == 1
    }

    /// Returns the `HOST:PORT` of each node.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.scheme == "https"
    }

    /// Returns the `HOST:PORT` of the node that responded last.
    pub(crate) fn last_address(&self) -> Option<&str> {
        self.addresses.get(self.preferred.load(Ordering::Relaxed)).map(String::as_str)
    }

    /// Makes the next request start at the node after the one that responded last.
    pub(crate) fn prefer_next_node(&self) {
        let next = (self.first_to_try() + 1).checked_rem(self.addresses.len()).unwrap_or_default();
        self.preferred.store(next, Ordering::Relaxed);
    }

    /// Sends a request to the first node that is reachable and not stopping. A write that may have been executed is never
    /// retried on another node.
    pub(crate) fn send(&self, request: &HttpRequest<'_>) -> anyhow::Result<HttpResponse> {
        self.send_within(request, self.timeout)
    }

    /// Sends a request like [`Self::send`], but with another timeout.
    pub(crate) fn send_within(
        &self,
        request: &HttpRequest<'_>,
        timeout: Duration,
    ) -> anyhow::Result<HttpResponse> {
        // Without a leading slash, the path could change the host. Some paths are read from files.
        ensure!(request.path.starts_with('/'), "invalid request path '{}'", request.path);
        let mut failures: Vec<anyhow::Error> = Vec::new();
        let first = self.first_to_try();
        let mut rejection = None;
        for at in (first..self.addresses.len()).chain(0..first) {
            let address = &self.addresses[at];
            if request.is_write()
                && (at != first || !self.has_response())
                && let Err(error) = self.check_connection(address)
            {
                failures.push(anyhow::Error::new(error).context(address.clone()));
                continue;
            }
            let authorization = match self.authorization(address, request) {
                Ok(authorization) => authorization,
                // Nothing was sent yet.
                Err(error) => {
                    failures.push(error.context(address.clone()));
                    continue;
                }
            };
            match self.send_to(address, authorization, request, timeout) {
                Ok(response) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    self.has_response.store(true, Ordering::Relaxed);
                    MAY_HAVE_WRITTEN.fetch_or(response.may_have_written(), Ordering::Relaxed);
                    if !response.is_from_stopping_node() {
                        return Ok(response);
                    }
                    rejection = Some(response);
                }
                Err(ureq::Error::BadUri(reason)) => {
                    return Err(exit_error(USAGE, format!("--endpoint {address}: {reason}")));
                }
                Err(ureq::Error::Http(error)) => {
                    return Err(exit_error(
                        USAGE,
                        format!("the request is invalid and was not sent: {error}"),
                    ));
                }
                // Reads change nothing, so they can be retried at the next node after any error.
                Err(error) if !request.is_write() || is_not_sent(&error) => {
                    failures.push(anyhow::Error::new(error).context(address.clone()));
                }
                Err(error) => {
                    record_change();
                    let message = format!(
                        "{address}: {error}; the request may have been executed, so check its outcome \
                         before you retry"
                    );
                    return Err(unavailable_error(OUTCOME_UNKNOWN, message));
                }
            }
        }
        rejection.ok_or_else(|| self.unreachable_error(&failures))
    }

    /// Combines the failure of each node into one error, which is permanent if TLS has failed with all of them.
    fn unreachable_error(&self, failures: &[anyhow::Error]) -> anyhow::Error {
        let is_expired = |failure: &anyhow::Error| {
            matches!(
                certificate_error(failure),
                Some(CertificateError::Expired | CertificateError::ExpiredContext { .. })
            )
        };
        let is_untrusted =
            |failure| matches!(certificate_error(failure), Some(CertificateError::UnknownIssuer));
        let describe = |failure| format!("{failure:#}{}", if is_expired(failure) { RENEW_HINT } else { "" });
        let descriptions: Vec<String> = failures.iter().map(describe).collect();
        let mut message = format!("no node is reachable ({})", descriptions.join("; "));
        if !self.is_local_admin() && failures.iter().any(is_untrusted) {
            message += CACERT_HINT;
        }
        // Just after `gramme init`, the local node may still present the temporary certificate of a waiting node.
        let is_permanent = |failure: &anyhow::Error| {
            failure.downcast_ref().is_some_and(is_tls_failure)
                && (!self.is_local_admin() || is_expired(failure))
        };
        if failures.iter().all(is_permanent) {
            exit_error(UNREACHABLE, message)
        } else {
            unavailable_error(UNREACHABLE, message)
        }
    }

    /// Starts building a request for `path` on the node at `address`.
    fn request_to(&self, address: &str, path: &str) -> ureq::http::request::Builder {
        let request = ureq::http::Request::builder();
        match self.auth {
            // For this server name, a node presents its own certificate even if `tls_cert_file` is set.
            Auth::LocalAdmin(_) => {
                request.uri(format!("{}://{SERVER_NAME}{path}", self.scheme)).header("host", address)
            }
            Auth::None | Auth::Bearer(_) => request.uri(format!("{}://{address}{path}", self.scheme)),
        }
    }

    fn probe(&self, address: &str) -> Result<(), ureq::Error> {
        let request = self.request_to(address, "/livez").body(())?;
        self.run(request, self.probe_timeout).map(drop)
    }

    fn run(
        &self,
        request: ureq::http::Request<impl ureq::AsSendBody>,
        timeout: Duration,
    ) -> Result<ureq::http::Response<ureq::Body>, ureq::Error> {
        self.agent.run(self.agent.configure_request(request).timeout_global(Some(timeout)).build())
    }

    /// Probes a node before a write, so that DNS and TLS failures occur before it is sent.
    ///
    /// Both are plain IO errors, which look the same as a connection that broke after the write was sent.
    fn check_connection(&self, address: &str) -> Result<(), ureq::Error> {
        if self.scheme == "http" && address.parse::<SocketAddr>().is_ok() {
            return Ok(());
        }
        match self.probe(address) {
            Err(error @ (ureq::Error::Io(_) | ureq::Error::Tls(_) | ureq::Error::Rustls(_))) => Err(error),
            // The write itself has a longer timeout, and reports all other errors.
            _ => Ok(()),
        }
    }

    /// Returns the index of the node to try first: the last to respond, or initially the first to pass a
    /// probe.
    ///
    /// A hung node still accepts connections, and would use up the command's whole timeout.
    fn first_to_try(&self) -> usize {
        let known = self.preferred.load(Ordering::Relaxed);
        if known != NO_PREFERRED_NODE {
            return known;
        }
        let is_responding = |address: &String| self.probe(address).is_ok();
        let found = if self.is_single_node() { None } else { self.addresses.iter().position(is_responding) };
        let first = found.unwrap_or_default();
        self.preferred.store(first, Ordering::Relaxed);
        first
    }

    /// Sends an admin request without a body, and returns the response body. Fails unless the status is 200.
    pub(crate) fn admin(&self, method: &str, path: &str) -> anyhow::Result<Vec<u8>> {
        let response = self.send(&HttpRequest { method, ..HttpRequest::json(path, Vec::new()) })?;
        if response.status == 200 { Ok(response.body) } else { Err(response.error()) }
    }

    /// Sends an admin `GET` request and deserializes the response.
    pub(crate) fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        parse_json(&self.admin("GET", path)?)
    }

    /// Fetches the status of the cluster.
    pub(crate) fn status(&self) -> anyhow::Result<StatusResponse> {
        self.get_json("/admin/status")
    }

    /// Returns the `Authorization` header. Fails if the node does not pass the local admin challenge.
    fn authorization(&self, address: &str, request: &HttpRequest<'_>) -> anyhow::Result<Option<String>> {
        let key = match &self.auth {
            Auth::None => return Ok(None),
            Auth::Bearer(secret) => return Ok(Some(format!("Bearer {secret}"))),
            Auth::LocalAdmin(key) => key,
        };
        let nonce = random_nonce();
        let path = format!("/admin/auth/challenge/{nonce}");
        let response = self.send_to(
            address,
            None,
            &HttpRequest { method: "GET", path, ..HttpRequest::default() },
            self.timeout,
        )?;
        let proof = serde_json::from_slice(&response.body).ok();
        let signed =
            proof.and_then(|proof| key.sign((&nonce, &proof), request.method, &request.path, &request.body));
        signed.context("the process at this address could not prove that it is the configured node").map(Some)
    }

    fn send_to(
        &self,
        address: &str,
        authorization: Option<String>,
        http_request: &HttpRequest<'_>,
        timeout: Duration,
    ) -> Result<HttpResponse, ureq::Error> {
        let mut request = self.request_to(address, &http_request.path).method(http_request.method);
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        for (name, value) in &http_request.headers {
            request = request.header(*name, value);
        }
        let mut response = if matches!(http_request.method, "PUT" | "POST" | "PATCH") {
            self.run(request.body(&http_request.body[..])?, timeout + TIMEOUT_GRACE)?
        } else {
            self.run(request.body(())?, timeout + TIMEOUT_GRACE)?
        };
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec()?;
        Ok(HttpResponse { is_write: http_request.is_write(), status, headers, body })
    }
}

/// Returns the default config path if the environment configures a node but no endpoint or secret.
fn local_node_config(endpoint: &Endpoint) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    let has_user = !matches!(secret(), Ok(None));
    (env_configures_node(variable) && !has_user && endpoint.nodes.is_empty())
        .then(|| DEFAULT_CONFIG_FILE.into())
}

/// Returns the endpoint, local admin key and HTTP address of the node with the configuration file at `path`.
fn local_admin_endpoint(
    path: &Path,
    ignores_environment: bool,
) -> anyhow::Result<(Endpoint, LocalAdminKey, SocketAddr)> {
    let config = if ignores_environment { Config::load(path, &[], |_| None)? } else { load(path)? };
    let mut http = config.http_addr;
    if http.ip().is_unspecified() {
        http.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let cacert = config.http_tls.then(|| config.ca_file.clone());
    let key = local_admin_key(&config)?;
    Ok((Endpoint { nodes: vec![http.to_string()], cacert, ..Endpoint::default() }, key, http))
}

/// Returns `true` if the host in `node` is `localhost` or a loopback address.
fn is_local(node: &str) -> bool {
    let host = node.rsplit_once(':').map_or(node, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn load_root_certs(path: &Path) -> anyhow::Result<Vec<Certificate<'static>>> {
    let text = gramme_text::read_credentials(path)
        .map_err(|error| exit_error(USAGE, format!("--cacert {}: {error}", path.display())))?;
    let found = ureq::tls::parse_pem(text.as_bytes()).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(exit_error(
            USAGE,
            format!("--cacert {}: the file contains no certificate", path.display()),
        ));
    }
    Ok(found)
}

/// Validates an endpoint and returns it as `HOST:PORT`, without a scheme or trailing slash.
fn address(input: &str) -> anyhow::Result<String> {
    let address = input.trim_start_matches("http://").trim_start_matches("https://").trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none_or(|port| port == 0) {
        return Err(exit_error(
            USAGE,
            format!("--endpoint {input}: expected HOST:PORT, with a port from 1 to 65535"),
        ));
    }
    Ok(address.to_owned())
}

/// Returns `true` if the server's certificate was rejected, or the server does not use TLS.
fn is_tls_failure(error: &ureq::Error) -> bool {
    match error {
        // rustls reports the errors of a handshake in this form.
        ureq::Error::Io(error) => error.kind() == std::io::ErrorKind::InvalidData,
        _ => matches!(error, ureq::Error::Tls(_) | ureq::Error::Rustls(_)),
    }
}

/// Returns the reason that the server's certificate was rejected, if that is the cause of `failure`.
fn certificate_error(failure: &anyhow::Error) -> Option<&CertificateError> {
    let tls_error = match failure.downcast_ref::<ureq::Error>()? {
        ureq::Error::Io(error) => error.get_ref()?.downcast_ref::<rustls::Error>()?,
        ureq::Error::Rustls(error) => error,
        _ => return None,
    };
    if let rustls::Error::InvalidCertificate(reason) = tls_error { Some(reason) } else { None }
}

fn is_not_sent(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => matches!(
            error.kind(),
            std::io::ErrorKind::ConnectionRefused
                | std::io::ErrorKind::HostUnreachable
                | std::io::ErrorKind::NetworkUnreachable
        ),
        ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => true,
        ureq::Error::Timeout(which) => matches!(which, ureq::Timeout::Connect | ureq::Timeout::Resolve),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};

    use gramme_config::exit;
    use serde_json::{Value, json};

    use super::*;

    fn response(is_write: bool, status: u16, body: &Value) -> HttpResponse {
        HttpResponse {
            is_write,
            status,
            headers: ureq::http::HeaderMap::new(),
            body: body.to_string().into(),
        }
    }

    fn write_exit_code(status: u16, body: &Value) -> u8 {
        exit::code(&response(true, status, body).error(), false)
    }

    /// Returns a client whose probes wait for the server, even on a loaded machine.
    fn client_with_patient_probes(endpoint: &Endpoint, timeout: Duration) -> HttpClient {
        let client = HttpClient::new(endpoint, timeout).expect("a client");
        HttpClient { probe_timeout: Duration::from_secs(600), ..client }
    }

    fn send_exit_code(address: &str, method: &str) -> u8 {
        let client = client_with_patient_probes(&Endpoint::from_address(address), Duration::ZERO);
        let request = HttpRequest { method, path: "/".to_owned(), ..HttpRequest::default() };
        let Err(error) = client.send(&request) else { panic!("the server sends no response") };
        exit::code(&error, false)
    }

    /// Returns the exit code of a request to a server that reads the request, calls `then`, and closes the connection.
    fn exit_code_without_response(method: &str, then: fn(&TcpStream)) -> u8 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        std::thread::spawn(move || {
            let (stream, _) = listener.accept().expect("a connection");
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            then(&stream);
        });
        send_exit_code(&address, method)
    }

    #[test]
    fn write_after_failed_tls_handshake_is_unreachable() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        std::thread::spawn(move || listener.incoming().for_each(drop));
        assert_eq!(send_exit_code(&format!("https://{address}"), "PUT"), UNREACHABLE);
    }

    #[test]
    fn advice_to_renew_depends_on_cause_instead_of_message() {
        let client = client_with_patient_probes(&Endpoint::from_address("127.0.0.1:1"), Duration::ZERO);
        let expired = rustls::Error::InvalidCertificate(CertificateError::Expired);
        for (cause, is_expired) in [
            (std::io::Error::new(std::io::ErrorKind::InvalidData, expired), true),
            (std::io::Error::other("cannot resolve expired.example"), false),
        ] {
            let error = client.unreachable_error(&[anyhow::Error::new(ureq::Error::Io(cause)).context("n1")]);
            assert_eq!(error.to_string().contains(RENEW_HINT), is_expired, "{error}");
        }
    }

    /// Returns the address of a server that answers all requests with `status` and `body`.
    fn serve(status: u16, body: &Value) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let body = body.to_string();
        let address = listener.local_addr().expect("an address").to_string();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let _ = write!(stream, "HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{body}");
            }
        });
        address
    }

    #[test]
    fn request_that_stopping_node_has_rejected_goes_to_next_node() {
        let stopping = |may_be_stored: bool| {
            let detail = json!({ "may_be_stored": may_be_stored });
            serve(503, &json!({ "error": "shutting-down", "message": "", "detail": detail }))
        };
        let status = |method: &str, nodes: [String; 2]| {
            let endpoint = Endpoint { nodes: nodes.into(), ..Endpoint::from_address("") };
            let client = client_with_patient_probes(&endpoint, Duration::from_secs(60));
            client.preferred.store(0, Ordering::Relaxed);
            let request = HttpRequest { method, path: "/".to_owned(), ..HttpRequest::default() };
            client.send(&request).expect("a response").status
        };
        let serving = serve(200, &Value::Null);
        assert_eq!(status("GET", [stopping(false), serving.clone()]), 200);
        assert_eq!(status("DELETE", [stopping(false), serving.clone()]), 200);
        assert_eq!(status("DELETE", [stopping(true), serving]), 503);
        // A node that is given by name is probed first, so this write is not sent to it.
        let broken = TcpListener::bind("127.0.0.1:0").expect("a port");
        let name = format!("localhost:{}", broken.local_addr().expect("an address").port());
        std::thread::spawn(move || broken.incoming().for_each(drop));
        assert_eq!(status("DELETE", [stopping(false), name]), 503);
        assert_eq!(status("GET", [stopping(false), stopping(false)]), 503);
    }

    #[test]
    fn indeterminate_error_response_is_outcome_unknown() {
        for code in OUTCOME_UNKNOWN_CODES {
            let body = json!({ "error": code, "message": "" });
            assert_eq!(write_exit_code(503, &body), OUTCOME_UNKNOWN, "{code}");
        }
        for (status, code) in [(503, "unavailable"), (503, "outcome-unknown"), (429, "busy")] {
            let body = json!({ "error": code, "message": "", "detail": { "may_be_stored": true } });
            assert_eq!(write_exit_code(status, &body), OUTCOME_UNKNOWN, "{code}");
        }
    }

    #[test]
    fn definite_error_response_is_rejected() {
        for (status, code) in [(503, "unavailable"), (503, "no-majority"), (429, "busy"), (403, "forbidden")]
        {
            let body = json!({ "error": code, "message": "", "detail": { "may_be_stored": false } });
            assert_eq!(write_exit_code(status, &body), REJECTED, "{code}");
        }
    }

    #[test]
    fn proxy_error_is_outcome_unknown_only_for_write() {
        let body = json!("Gateway Timeout");
        assert_eq!(write_exit_code(504, &body), OUTCOME_UNKNOWN);
        assert_eq!(exit::code(&response(false, 504, &body).error(), false), REJECTED);
    }

    #[test]
    fn closed_connection_is_outcome_unknown_only_for_write() {
        for method in ["PUT", "POST", "DELETE"] {
            assert_eq!(exit_code_without_response(method, |_| ()), OUTCOME_UNKNOWN, "{method}");
        }
        assert_eq!(exit_code_without_response("GET", |_| ()), UNREACHABLE);
    }

    #[test]
    fn write_timeout_is_outcome_unknown() {
        let wait_for_close = |mut stream: &TcpStream| drop(stream.read_to_end(&mut Vec::new()));
        assert_eq!(exit_code_without_response("PUT", wait_for_close), OUTCOME_UNKNOWN);
    }

    #[test]
    fn only_unavailable_node_is_retried() {
        let is_retried = |status| exit::is_unavailable(&response(false, status, &json!({})).error());
        assert_eq!([400, 401, 403, 404, 409].map(is_retried), [false; 5]);
        assert_eq!([429, 502, 503].map(is_retried), [true; 3]);
        let client =
            HttpClient::new(&Endpoint::from_address("127.0.0.1:1"), Duration::ZERO).expect("a client");
        assert!(client.status().is_err_and(|error| exit::is_unavailable(&error)));
    }

    #[test]
    fn refused_connection_is_unreachable_for_write() {
        assert_eq!(send_exit_code("127.0.0.1:1", "PUT"), UNREACHABLE);
    }
}
