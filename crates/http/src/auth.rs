//! Checks who sends a request, and whether he may.
//!
//! A secret comes as `Authorization: Bearer SECRET`, or as the password of Basic authentication, which Riak's clients and
//! browsers know. The user's name does not matter there: the secret alone says who it is.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gramme_api::{Role, hash_secret};
use gramme_config::config::AUDIT;
use gramme_runtime::access::{Denied, Need, PENALTY, Users};
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use crate::error::HttpError;
use crate::path::{Page, Resource};
use crate::context::Served;

/// What a proxy on this machine adds to the requests of others.
static PASSED_ON: [HeaderName; 3] =
    [header::FORWARDED, HeaderName::from_static("x-forwarded-for"), header::VIA];

/// How many bytes of a path are logged.
const SHOWN: usize = 256;

/// Lets a request pass if its sender may make it. The audit log says who has changed the cluster, and who was refused.
///
/// Returns the user's name, if there are users.
pub(crate) async fn check(
    served: &Served,
    parts: &Parts,
    resource: &Resource,
    is_operator: bool,
) -> Result<Option<String>, HttpError> {
    let need = need(resource, &parts.method);
    let allowed = match is_operator {
        true => Ok(Some("the operator of this node".to_owned())),
        // A proxy on this machine may pass on what strangers send, and they would shut everybody out.
        false if matches!(resource, Resource::User(_)) && has_no_users(served) => Err(Denied::FirstUser),
        false => judge(served, &parts.headers, need),
    };
    let (method, path, peer) = (&parts.method, parts.uri.path(), served.peer);
    match allowed {
        Ok(user) => {
            if need == Need::Cluster(Role::Admin) && !matches!(*method, Method::GET | Method::HEAD) {
                tracing::info!(target: AUDIT, user = user.as_deref().unwrap_or("-"), %peer, %method, path = shown(path), "audit: a change is asked for");
            }
            Ok(user)
        }
        Err(denied) => {
            tracing::warn!(target: AUDIT, %peer, %method, path = shown(path), "audit: refused: {denied}");
            tokio::time::sleep(PENALTY).await;
            Err(denied.into())
        }
    }
}

/// Whether nobody needs a secret, as there are no users.
pub(crate) fn has_no_users(served: &Served) -> bool {
    served.handle.shared.users().is_some_and(|users| !users.is_closed())
}

/// Whether the sender may do what needs this. Returns the user's name, if there are users.
pub(crate) fn judge(served: &Served, headers: &HeaderMap, need: Need<'_>) -> Result<Option<String>, Denied> {
    let is_passed_on = PASSED_ON.iter().any(|name| headers.contains_key(name));
    let (digest, is_local) = (
        secret(headers).map(|secret| hash_secret(&secret)),
        served.is_local && !is_passed_on || served.is_open,
    );
    match served.handle.shared.users() {
        Some(users) => users.allow(digest, need, is_local).map(|user| user.map(str::to_owned)),
        None if need == Need::Nothing => Ok(None),
        None => Err(Denied::Unknown),
    }
}

/// Users, for `gramme user list`.
pub(crate) fn users(served: &Served) -> Result<std::sync::Arc<Users>, HttpError> {
    served.handle.shared.users().ok_or_else(|| Denied::Unknown.into())
}

/// The beginning of a path, without the key: keys may be secret, and the log is not.
fn shown(path: &str) -> &str {
    let end = ["/keys/", "/explain/"].iter().filter_map(|before| path.find(before)).min();
    // Paths are ASCII, or they would not have been parsed.
    path.get(..end.unwrap_or(path.len()).min(SHOWN)).unwrap_or_default()
}

fn secret(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, secret) = value.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(secret.trim().to_owned());
    }
    let pair = STANDARD.decode(secret.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Some(String::from_utf8(pair).ok()?.split_once(':')?.1.to_owned())
}

fn need<'a>(resource: &'a Resource, method: &Method) -> Need<'a> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let role = if is_read { Role::Read } else { Role::Write };
    match resource {
        Resource::Admin(
            Page::Ping | Page::Livez | Page::Readyz | Page::Style | Page::Script | Page::Openapi,
        )
        | Resource::Operator(_) => Need::Nothing,
        Resource::Object(name) => Need::Bucket(role, Some(&name.bucket.bucket)),
        Resource::Keys(bucket) => Need::Bucket(role, Some(&bucket.bucket)),
        Resource::Explain(name) => Need::Bucket(Role::Read, Some(&name.bucket.bucket)),
        Resource::Properties(bucket) if is_read => Need::Bucket(Role::Read, Some(&bucket.bucket)),
        Resource::Buckets(_) => Need::Bucket(Role::Read, None),
        Resource::Admin(_)
        | Resource::TypeProperties(_)
        | Resource::Ring
        | Resource::Plan
        | Resource::Transfers
            if is_read =>
        {
            Need::Cluster(Role::Read)
        }
        // Backups read all buckets, and plans change them.
        _ => Need::Cluster(Role::Admin),
    }
}

impl From<Denied> for HttpError {
    fn from(denied: Denied) -> Self {
        let message = denied.to_string();
        match denied {
            Denied::Unknown => Self::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message),
            Denied::NoUsers | Denied::FirstUser => Self::new(StatusCode::FORBIDDEN, "no-users", message),
            Denied::Role { .. } => Self::new(StatusCode::FORBIDDEN, "not-allowed", message),
            Denied::NoSecret | Denied::WrongSecret => {
                let error = Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message);
                // Browsers only understand one.
                let how = HeaderValue::from_static("Basic realm=\"gramme\"");
                error.with_header(header::WWW_AUTHENTICATE, how)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path;

    #[test]
    fn both_ways_to_send_a_secret_are_understood() {
        let secret = |value: &str| {
            let value = HeaderValue::from_str(value).expect("a header");
            secret(&HeaderMap::from_iter([(header::AUTHORIZATION, value)]))
        };
        assert_eq!(secret("Bearer abc").as_deref(), Some("abc"));
        assert_eq!(secret("basic dXNlcjphOmI=").as_deref(), Some("a:b"));
        for wrong in ["abc", "Basic abc", "Basic dXNlcg==", "Digest x"] {
            assert_eq!(secret(wrong), None, "{wrong}");
        }
    }

    /// Whoever may read one bucket learns nothing of others, and only an admin changes what belongs to all.
    #[test]
    fn each_resource_needs_a_role() {
        let needs = |method: Method, target: &str| {
            let resource = path::parse(target).expect("a resource");
            format!("{:?}", need(&resource, &method))
        };
        assert_eq!(needs(Method::GET, "/readyz"), "Nothing");
        assert_eq!(needs(Method::GET, "/buckets/b/keys/k"), needs(Method::HEAD, "/buckets/b/props"));
        assert!(needs(Method::POST, "/buckets/b/keys").starts_with("Bucket(Write, Some("));
        assert_eq!(needs(Method::GET, "/buckets"), "Bucket(Read, None)");
        for open in ["/metrics", "/stats", "/admin/status", "/admin/ring", "/admin/plan", "/admin/transfers"]
        {
            assert_eq!(needs(Method::GET, open), "Cluster(Read)", "{open}");
        }
        for (method, target) in [
            (Method::PUT, "/buckets/b/props"),
            (Method::PUT, "/types/default/props"),
            (Method::GET, "/admin/rows"),
            (Method::GET, "/admin/leaves"),
            (Method::GET, "/admin/properties"),
            (Method::GET, "/admin/users"),
            (Method::POST, "/admin/transfers"),
            (Method::POST, "/admin/accept-loss"),
            (Method::POST, "/admin/plan/commit"),
        ] {
            assert_eq!(needs(method, target), "Cluster(Admin)", "{target}");
        }
    }
}
