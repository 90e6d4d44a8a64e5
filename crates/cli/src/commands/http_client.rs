//! The command line's HTTP client.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::local_admin::{OperatorKey, draw, operator_key};
use gramme_admin::sanitize::encode_segment;
use gramme_config::config::{CONFIG, load, sets_up_node};
use gramme_config::exit::{NOT_FOUND, REFUSED, UNREACHABLE, USAGE, failure};
use gramme_object::limits;
use serde_json::Value;
use ureq::tls::{PemItem, RootCerts, TlsConfig};

use crate::cli::{Endpoint, KeyArgs};
use crate::commands::cluster_file::ClusterFile;

/// How much longer than the node's timeout we wait, so that its answer can still arrive.
const GRACE: Duration = Duration::from_millis(500);
/// A local or nearby node accepts a connection at once or not at all.
const CONNECT: Duration = Duration::from_secs(1);
const RENEW: &str = " (`gramme certificate renew --config FILE` on its machine gives it another one)";
/// How long a node may take to say that it is there, if there are others.
const AT_ONCE: Duration = Duration::from_millis(500);
/// No node has answered yet.
const UNKNOWN: usize = usize::MAX;
/// A response can contain several siblings.
const MAX_ANSWER: u64 = limits::MAX_VALUE as u64 * 100;

/// A complete HTTP response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    headers: ureq::http::HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The error that an unsuccessful response describes.
    pub(crate) fn error(&self) -> anyhow::Error {
        let body: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let text = String::from_utf8_lossy(&self.body);
        let message = body["message"].as_str().unwrap_or(text.trim());
        let code = body["error"].as_str().unwrap_or("error");
        let exit = match self.status {
            400 => USAGE,
            404 => NOT_FOUND,
            _ => REFUSED,
        };
        failure(exit, format!("{message} ({code}, HTTP {})", self.status))
    }
}

/// The nodes that a command may ask, in order.
pub(crate) struct Remote {
    addresses: Vec<String>,
    scheme: &'static str,
    secret: Secret,
    /// The node that answered last, which is asked first. A write must not go to one that a read has found to be frozen.
    answers: AtomicUsize,
    agent: ureq::Agent,
}

/// With what a command proves who sends it.
enum Secret {
    None,
    Of(String),
    /// It signs each request.
    Operator(OperatorKey),
}

/// An HTTP request.
#[derive(Default)]
pub(crate) struct Call<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'a str, String)>,
    pub(crate) body: Vec<u8>,
}

impl Call<'_> {
    /// A POST request with a JSON body.
    pub(crate) fn json(path: &str, body: Vec<u8>) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { method: "POST", path: path.to_owned(), headers, body }
    }
}

impl Remote {
    pub(crate) fn new(endpoint: &Endpoint, timeout: Duration) -> anyhow::Result<Self> {
        let own = endpoint.config.clone().or_else(|| own_node(endpoint));
        let operated = own.as_deref().map(operator).transpose()?;
        let (endpoint, key) = operated.as_ref().map_or((endpoint, None), |(node, key)| (node, Some(*key)));
        let addresses = match &endpoint.nodes[..] {
            [] => ClusterFile::last()?.nodes.into_iter().map(|node| node.http).collect(),
            nodes => nodes.iter().map(|node| address(node)).collect::<Result<_, _>>()?,
        };
        let typed = std::env::var("GRAMME_SECRET").ok().filter(|secret| !secret.is_empty());
        let secret = match (key, typed) {
            (Some(key), _) => Secret::Operator(key),
            (None, Some(secret)) => Secret::Of(secret),
            (None, None) => Secret::None,
        };
        let schemes =
            ["http://", "https://"].map(|scheme| endpoint.nodes.iter().any(|node| node.starts_with(scheme)));
        if schemes == [true, true] {
            return Err(failure(USAGE, "--node: either all nodes with https://, or none"));
        }
        // A secret does not leave this machine in plain text, unless somebody insists.
        let is_exposed = |node: &String| !node.starts_with("http://") && !is_local(node);
        let is_encrypted = endpoint.ca.is_some()
            || endpoint.nodes.iter().any(|node| node.starts_with("https://"))
            || matches!(secret, Secret::Of(_)) && endpoint.nodes.iter().any(is_exposed);
        let roots = match &endpoint.ca {
            Some(path) => authorities(path)?,
            None => RootCerts::WebPki,
        };
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(timeout + GRACE))
            .timeout_connect(Some(CONNECT))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .tls_config(TlsConfig::builder().root_certs(roots).build())
            .build()
            .into();
        let scheme = if is_encrypted { "https" } else { "http" };
        Ok(Self { addresses, scheme, secret, answers: AtomicUsize::new(UNKNOWN), agent })
    }

    /// Whether there is no other node to ask.
    pub(crate) const fn is_one_node(&self) -> bool {
        self.addresses.len() == 1
    }

    /// Sends the request to the first node that accepts a connection. A write that was sent is never repeated at another
    /// node.
    pub(crate) fn call(&self, call: &Call<'_>) -> anyhow::Result<Answer> {
        // Anything else could name another host. Some paths come from files.
        ensure!(call.path.starts_with('/'), "'{}' is no path", call.path);
        let mut refused = Vec::new();
        let tell = |address: &str, error: String| {
            let hint = if error.to_lowercase().contains("expired") { RENEW } else { "" };
            format!("{address}: {error}{hint}")
        };
        let first = self.first();
        for at in (first..self.addresses.len()).chain(0..first) {
            let address = &self.addresses[at];
            let authorization = match self.authorization(address, call) {
                Ok(authorization) => authorization,
                // Nothing was sent yet.
                Err(error) => {
                    refused.push(tell(address, error.to_string()));
                    continue;
                }
            };
            match self.call_one(address, authorization, call) {
                Ok(answer) => {
                    self.answers.store(at, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(ureq::Error::BadUri(why)) => {
                    return Err(failure(USAGE, format!("--node {address}: {why}")));
                }
                // Reads change nothing, so they can be retried at the next node after any error.
                Err(error) if call.method == "GET" || is_not_sent(&error) => {
                    refused.push(tell(address, error.to_string()));
                }
                Err(error) => {
                    let message = format!(
                        "{address}: {error}; the request may have been executed: check that before you repeat it"
                    );
                    return Err(failure(REFUSED, message));
                }
            }
        }
        Err(failure(UNREACHABLE, format!("no node is reachable ({})", refused.join("; "))))
    }

    /// The node to ask first: the one that has answered last, or at the beginning the first that answers at once. A frozen node
    /// accepts connections, and would then use up the whole time of the command.
    fn first(&self) -> usize {
        let known = self.answers.load(Ordering::Relaxed);
        if known != UNKNOWN {
            return known;
        }
        let is_awake = |address: &String| {
            let request = ureq::http::Request::get(format!("{}://{address}/livez", self.scheme)).body(());
            let asked = request
                .ok()
                .map(|request| self.agent.configure_request(request).timeout_global(Some(AT_ONCE)).build());
            asked.is_some_and(|asked| self.agent.run(asked).is_ok())
        };
        let found = if self.is_one_node() { None } else { self.addresses.iter().position(is_awake) };
        let first = found.unwrap_or_default();
        self.answers.store(first, Ordering::Relaxed);
        first
    }

    /// Sends an administrative request and returns the body of the response.
    pub(crate) fn admin(&self, method: &str, path: &str) -> anyhow::Result<Vec<u8>> {
        let answer = self.call(&Call { method, ..Call::json(path, Vec::new()) })?;
        if answer.status == 200 { Ok(answer.body) } else { Err(answer.error()) }
    }

    /// What proves to this node who sends the request. Fails if the operator's node has to prove itself first, and cannot.
    fn authorization(&self, address: &str, call: &Call<'_>) -> anyhow::Result<Option<String>> {
        let key = match &self.secret {
            Secret::None => return Ok(None),
            Secret::Of(secret) => return Ok(Some(format!("Bearer {secret}"))),
            Secret::Operator(key) => key,
        };
        let asked = draw();
        let path = format!("/admin/operator/{asked}");
        let answer = self.call_one(address, None, &Call { method: "GET", path, ..Call::default() })?;
        let proof = serde_json::from_slice(&answer.body).ok();
        let signed = proof.and_then(|proof| key.sign((&asked, &proof), call.method, &call.path, &call.body));
        signed.context("whoever listens there is not this node, or runs an earlier version").map(Some)
    }

    fn call_one(
        &self,
        address: &str,
        authorization: Option<String>,
        call: &Call<'_>,
    ) -> Result<Answer, ureq::Error> {
        let mut request = ureq::http::Request::builder()
            .method(call.method)
            .uri(format!("{}://{address}{}", self.scheme, call.path));
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        for (name, value) in &call.headers {
            request = request.header(*name, value);
        }
        let mut response = if matches!(call.method, "PUT" | "POST") {
            self.agent.run(request.body(&call.body[..])?)?
        } else {
            self.agent.run(request.body(())?)?
        };
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let body = response.body_mut().with_config().limit(MAX_ANSWER).read_to_vec()?;
        Ok(Answer { status, headers, body })
    }
}

/// The node that is set up by this environment, as in a container, if the command names no other and no user.
fn own_node(endpoint: &Endpoint) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    let has_user = variable("GRAMME_SECRET").is_some_and(|secret| !secret.is_empty());
    (sets_up_node(variable) && !has_user && endpoint.nodes.is_empty()).then(|| CONFIG.into())
}

/// The node of a configuration file, and the key of its operator.
fn operator(path: &Path) -> anyhow::Result<(Endpoint, OperatorKey)> {
    let config = load(path)?;
    let mut http = config.http;
    if http.ip().is_unspecified() {
        http.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let (ca, key) = (config.http_tls.then(|| config.ca.clone()), operator_key(&config)?);
    Ok((Endpoint { nodes: vec![http.to_string()], ca, config: None }, key))
}

/// Whether an address is of this machine.
fn is_local(node: &str) -> bool {
    let host = node.rsplit_once(':').map_or(node, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// The certificates in a file.
fn authorities(path: &Path) -> anyhow::Result<RootCerts> {
    let text =
        std::fs::read(path).map_err(|error| failure(USAGE, format!("--ca {}: {error}", path.display())))?;
    let found = ureq::tls::parse_pem(&text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(failure(USAGE, format!("--ca {}: there is no certificate in it", path.display())));
    }
    Ok(RootCerts::new_with_certs(&found))
}

/// The address without its scheme and a trailing slash.
fn address(typed: &str) -> anyhow::Result<String> {
    let address = typed.trim_start_matches("http://").trim_start_matches("https://").trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none_or(|port| port == 0) {
        return Err(failure(
            USAGE,
            format!("--node {typed}: expected HOST:PORT, with a port from 1 to 65535"),
        ));
    }
    Ok(address.to_owned())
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

/// Splits BUCKET/KEY and encodes both parts for a path.
fn names(typed: &str) -> anyhow::Result<(String, String)> {
    let Some((bucket, key)) = typed.split_once('/') else {
        return Err(failure(USAGE, format!("'{typed}': expected BUCKET/KEY")));
    };
    if bucket.is_empty() || key.is_empty() {
        return Err(failure(USAGE, format!("'{typed}': bucket and key must not be empty")));
    }
    Ok((encode_segment(bucket.as_bytes()), encode_segment(key.as_bytes())))
}

/// The path for `gramme explain`.
pub(crate) fn explain_path(bucket_type: &str, typed: &str) -> anyhow::Result<String> {
    let (bucket, key) = names(typed)?;
    Ok(format!("/admin/explain/types/{}/{bucket}/{key}", encode_segment(bucket_type.as_bytes())))
}

/// The path of a request for a key, with the options that all such requests share.
pub(crate) fn key_request(args: &KeyArgs) -> anyhow::Result<String> {
    let (bucket, key) = names(&args.key)?;
    let bucket_type = encode_segment(args.bucket_type.as_bytes());
    let sloppy = args.sloppy.map(|sloppy| format!("&sloppy={sloppy}")).unwrap_or_default();
    let zones = args.zones.map(|zones| format!("&r_zones={zones}&w_zones={zones}")).unwrap_or_default();
    Ok(format!("/types/{bucket_type}/buckets/{bucket}/keys/{key}?timeout={}{sloppy}{zones}", args.timeout))
}
