//! Protects the node against cross-site request forgery and DNS rebinding.
//!
//! A browser lets any web page send requests to any address that the browser's machine can reach, including
//! this node. A form could POST a plan that removes nodes. With DNS rebinding, in which the page's host name
//! starts to resolve to 127.0.0.1, the page can even read the responses.
//!
//! However, browsers always send the request's origin (`Origin`) and target host (`Host`), and they do not
//! send JSON to another site without a CORS preflight request. The node therefore rejects cross-origin
//! requests, requests for unknown hosts, and changes below `/admin/` and `/console/` with a content type that any
//! page could send.

use std::net::IpAddr;

use gramme_config::config::Config;
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use crate::error::HttpError;

const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// A filter that rejects cross-origin and DNS-rebinding requests from browsers.
#[derive(Debug)]
pub struct OriginCheck {
    /// The host names that this node advertises to other nodes.
    advertised: Vec<String>,
    /// The host names under which the operator allows browsers to reach the node, such as the name of a
    /// proxy.
    allowed: Vec<String>,
}

impl OriginCheck {
    /// Creates a filter against cross-origin and DNS-rebinding requests that accepts the advertised and
    /// allowed host names in `config`.
    pub fn new(config: &Config) -> Self {
        let advertised = config.advertise_addr.iter().flatten().map(|address| host_of(address).to_owned());
        Self { advertised: advertised.collect(), allowed: config.http_allowed_hosts.clone() }
    }

    /// Rejects an HTTP request whose `Origin`, `Host` or `Content-Type` header could indicate cross-site
    /// request forgery or DNS rebinding.
    ///
    /// `is_unauthenticated` means that the request needs no secret, so a foreign web page could send it.
    pub(crate) fn check(&self, parts: &Parts, is_unauthenticated: bool) -> Result<(), HttpError> {
        let text = |name: HeaderName| Some(parts.headers.get(name)?.to_str().unwrap_or_default());
        let host = text(header::HOST).unwrap_or_default();
        let origin = text(header::ORIGIN).map(|origin| origin.split_once("://").map_or("", |(_, from)| from));
        if origin.is_some_and(|from| from.is_empty() || from != host && !is_in(&self.allowed, from)) {
            let message = "cross-origin request rejected; if the web page is yours, add its host to \
                 `http_allowed_hosts` in the node's configuration";
            return Err(HttpError::new(StatusCode::FORBIDDEN, "origin-not-allowed", message));
        }
        let path = parts.uri.path();
        let is_admin = path == "/" || path.starts_with("/admin/") || path.starts_with("/console/");
        if (is_unauthenticated || is_admin || origin.is_some()) && !self.is_own_host(host) {
            let message = format!(
                "'{host}' is not a name of this node; use its IP address, or add the name to \
                 `http_allowed_hosts` in its configuration"
            );
            return Err(HttpError::new(StatusCode::MISDIRECTED_REQUEST, "host-not-allowed", message));
        }
        let is_binary = parts.uri.path() == "/admin/backup/objects";
        let wanted = if is_binary { "application/octet-stream" } else { "application/json" };
        let content_type =
            text(header::CONTENT_TYPE).and_then(|value| value.split(';').next()).unwrap_or_default();
        if is_admin
            && matches!(parts.method, Method::POST | Method::PUT | Method::PATCH)
            && !content_type.trim().eq_ignore_ascii_case(wanted)
        {
            let message = format!("this request needs the header Content-Type: {wanted}");
            return Err(HttpError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported-media-type",
                message,
            ));
        }
        Ok(())
    }

    /// Returns `true` if a request's `Host` header is empty, an IP address, `localhost`, or one of this
    /// node's advertised or allowed names.
    ///
    /// HTTP/1.0 clients may omit the host, but browsers always send it.
    fn is_own_host(&self, host: &str) -> bool {
        let name = host_of(host);
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_known = is_in(&self.advertised, host) || is_in(&self.allowed, host);
        name.is_empty() || is_address || name.eq_ignore_ascii_case("localhost") || is_known
    }
}

/// Adds response headers that stop browsers from running a stored value as a page of this node.
///
/// A value may be untrusted HTML, and its scripts would pass the origin check.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static("sandbox"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Also prevent other sites from embedding the response, which could leak its content.
    headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
}

fn is_in(names: &[String], host: &str) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(host_of(host)))
}

/// The host of an address, without its port.
fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use hyper::http::Request;

    use super::*;

    /// Returns an `OriginCheck` together with the `is_unauthenticated` flag to pass to it.
    fn origin_check(is_unauthenticated: bool, advertised: &str, allowed: &str) -> (OriginCheck, bool) {
        (
            OriginCheck { advertised: vec![advertised.to_owned()], allowed: vec![allowed.to_owned()] },
            is_unauthenticated,
        )
    }

    /// Returns the error text if the request is rejected, or an empty string if it is accepted.
    fn rejection(
        (checker, is_unauthenticated): &(OriginCheck, bool),
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
    ) -> String {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).expect("a request").into_parts();
        checker
            .check(&parts, *is_unauthenticated)
            .map_or_else(|error| format!("{error:?}"), |()| String::new())
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        let checker = origin_check(true, "", "");
        let host = ("host", "127.0.0.1:8098");
        let json = ("content-type", "application/json");
        let commit = |headers: &[_]| rejection(&checker, "POST", "/admin/plan/commit", headers);
        assert_eq!(commit(&[host, json]), "");
        assert_eq!(commit(&[host, ("origin", "http://127.0.0.1:8098"), json]), "");
        for origin in ["http://evil.example", "null", "http://127.0.0.1:1"] {
            assert!(commit(&[host, ("origin", origin), json]).contains("origin-not-allowed"), "{origin}");
        }
        assert!(commit(&[host, ("content-type", "text/plain")]).contains("unsupported-media-type"));
        assert!(commit(&[host]).contains("unsupported-media-type"));
        assert_eq!(commit(&[host, ("content-type", "Application/JSON; charset=utf-8")]), "");
        // DNS rebinding: the page's own host name now resolves to this machine.
        for target in ["/admin/status", "/buckets/b/keys/k"] {
            let rebound = rejection(&checker, "GET", target, &[("host", "evil.example:8098")]);
            assert!(rebound.contains("host-not-allowed"), "{target}");
        }
    }

    #[test]
    fn admin_requests_require_known_host() {
        let checker = origin_check(false, "n1.example", "");
        let status = |host: &str| rejection(&checker, "GET", "/admin/status", &[("host", host)]);
        for host in ["N1.example", "n1.example:80", "localhost:1", "[::1]:8098", "[::1]", "10.0.0.1"] {
            assert_eq!(status(host), "", "{host}");
        }
        assert!(status("n2.example").contains("host-not-allowed"));
        // Object requests may come through a proxy, under any name.
        assert_eq!(rejection(&checker, "GET", "/buckets/b/keys/k", &[("host", "store.example")]), "");
    }
    #[test]
    fn allowed_proxy_origin_can_write() {
        let checker = origin_check(true, "", "store.example");
        let write = |host, origin| {
            rejection(&checker, "PUT", "/buckets/b/keys/k", &[("host", host), ("origin", origin)])
        };
        // Some proxies keep the client's `Host`, others send the node's.
        assert_eq!(write("store.example", "https://store.example"), "");
        assert_eq!(write("127.0.0.1:8098", "https://store.example"), "");
        assert!(write("127.0.0.1:8098", "https://evil.example").contains("origin-not-allowed"));
    }

    #[test]
    fn dns_rebinding_write_is_rejected() {
        let checker = origin_check(false, "", "");
        let rebound = [("host", "evil.example"), ("origin", "http://evil.example")];
        assert!(rejection(&checker, "DELETE", "/buckets/b/keys/k", &rebound).contains("host-not-allowed"));
    }
}
