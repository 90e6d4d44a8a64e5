//! Authentication and authorization of HTTP requests.
//!
//! A client sends its secret as `Authorization: Bearer SECRET`, or as the password in Basic authentication,
//! which Riak clients and browsers support. The user name in Basic authentication is ignored, because the
//! secret alone identifies the user.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gramme_api::{Login, Role, hash_secret};
use gramme_config::config::AUDIT_TARGET;
use gramme_connections::registry::Credential;
use gramme_runtime::access::{AUTH_FAILURE_DELAY, AuthError, Authorizer, Permission};
use gramme_runtime::driver::ClientId;
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use crate::context::RequestContext;
use crate::error::HttpError;
use crate::path::{IndexPath, Page, Resource};

/// Headers that mark a request as forwarded by a proxy, so that it is not treated as local.
static PROXY_HEADERS: [HeaderName; 3] =
    [header::FORWARDED, HeaderName::from_static("x-forwarded-for"), header::VIA];

/// The maximum number of bytes of a request path in the audit log.
const MAX_LOGGED_PATH_BYTES: usize = 256;

/// The challenge of a 401 response. There is only one, because browsers support only one.
pub(crate) const CHALLENGE: &str = "Basic realm=\"gramme\"";
/// The name of the client that signs its requests with the node's key.
const OPERATOR: &str = "the operator of this node";
const STARTED_ALONE: &str = "this node has reached no other node since it started, so its users may be outdated; nothing was \
                             changed. Use another node, or run the command on this node's machine with --config FILE";

/// Authorizes a request, records its credential on the connection, and records changes of the cluster, backups
/// and denied requests in the audit log.
///
/// Returns the user's name if authentication is enabled.
pub(crate) async fn check(
    context: &RequestContext,
    parts: &Parts,
    resource: &Resource,
    is_local_admin: bool,
) -> Result<Option<Arc<str>>, HttpError> {
    let permission = required_permission(resource, &parts.method);
    if permission == Permission::Nothing {
        return Ok(None);
    }
    let allowed = match is_local_admin {
        true => Ok((Some(OPERATOR.into()), None)),
        // A local proxy may forward requests from untrusted clients, which could create the first user and
        // lock out all other clients.
        false if matches!(resource, Resource::User(_)) && has_no_users(context) => Err(AuthError::FirstUser),
        false => authorize(context, &parts.headers, permission).map(|login| {
            (login.as_ref().map(|login| Arc::clone(&login.name)), Some(Credential::from(login)))
        }),
    };
    let method = &parts.method;
    let path = parts.uri.path();
    let peer = context.peer;
    let (user, credential) = match allowed {
        Ok(allowed) => allowed,
        Err(auth_error) => return Err(deny(context, parts, auth_error).await),
    };
    if user.is_some()
        && !is_local_admin
        && needs_current_users(resource, permission)
        && context.handle.shared.has_started_alone()
    {
        return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", STARTED_ALONE));
    }
    if let Some(connection) = &context.handle.connection {
        connection.replace_credential(credential);
    }
    count_connection(context, user.as_deref())?;
    if matches!(permission, Permission::Bucket(..)) && context.handle.shared.is_departing() {
        return Err(HttpError::shutting_down(false));
    }
    let name = user.as_deref().unwrap_or("-");
    if permission == Permission::Cluster(Role::Admin) && !matches!(*method, Method::GET | Method::HEAD) {
        tracing::info!(target: AUDIT_TARGET, user = name, %peer, %method, path = redact_path(path), "audit: change requested");
    } else if permission == Permission::Cluster(Role::Backup) {
        // A backup consists of thousands of requests.
        let mut logged = context.backup_user.lock();
        if logged.replace(name.to_owned()).as_deref() != Some(name) {
            tracing::info!(target: AUDIT_TARGET, user = name, %peer, "audit: backup data requested on a connection");
        }
    }
    Ok(user)
}

/// Returns `true` if a request changes the cluster or reads single replicas. No quorum then stops a user that was removed after
/// this node's directory was copied.
const fn needs_current_users(resource: &Resource, permission: Permission<'_>) -> bool {
    matches!(permission, Permission::Cluster(Role::Admin | Role::Backup))
        || matches!(resource, Resource::Explain(_))
}

/// Checks that the request may read `bucket`, which its path does not name.
pub(crate) async fn check_read(
    context: &RequestContext,
    parts: &Parts,
    bucket: &[u8],
) -> Result<(), HttpError> {
    match authorize(context, &parts.headers, Permission::Bucket(Role::Read, Some(bucket))) {
        Ok(_) => Ok(()),
        Err(auth_error) => Err(deny(context, parts, auth_error).await),
    }
}

/// Records a denied request in the audit log, and returns its error after a delay.
async fn deny(context: &RequestContext, parts: &Parts, auth_error: AuthError) -> HttpError {
    let method = &parts.method;
    let path = parts.uri.path();
    let peer = context.peer;
    tracing::warn!(target: AUDIT_TARGET, %peer, %method, path = redact_path(path), "audit: denied: {auth_error}");
    tokio::time::sleep(AUTH_FAILURE_DELAY).await;
    auth_error.into()
}

/// Counts the connection of an authorized request toward the connection limit. Returns a 503 error if the
/// limit is reached.
fn count_connection(
    RequestContext { handle, .. }: &RequestContext,
    user: Option<&str>,
) -> Result<(), HttpError> {
    let Some(connection) = handle.connection.as_ref().filter(|connection| !connection.is_authenticated())
    else {
        return Ok(());
    };
    let client = user.map_or_else(|| handle.client_id.clone(), |user| ClientId::User(user.into()));
    let connections = &handle.shared.connections;
    match connections.authenticate(connection, &client) {
        true => Ok(()),
        false => Err(HttpError::too_many_connections(connections.limit())),
    }
}

/// Returns `true` if no user has been created yet, so that local clients need no secret.
pub(crate) fn has_no_users(context: &RequestContext) -> bool {
    context.handle.shared.users().is_some_and(|users| !users.requires_auth())
}

/// Checks that the request's credentials grant `permission`. Returns the user if authentication is
/// enabled.
fn authorize(
    context: &RequestContext,
    headers: &HeaderMap,
    permission: Permission<'_>,
) -> Result<Option<Arc<Login>>, AuthError> {
    let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(name));
    let digest = secret(headers).map(|secret| hash_secret(&secret));
    let is_local = context.is_local && !is_proxied;
    let is_trusted = is_local && context.handle.shared.trusts_local_clients() || context.is_insecure;
    match context.handle.shared.users() {
        Some(users) => users.authorize(digest, permission, is_trusted).map(Option::<&_>::cloned),
        None => Err(AuthError::UsersUnknown),
    }
}

/// Returns the cluster's user accounts, for `gramme user list`.
pub(crate) fn users(context: &RequestContext) -> Result<Arc<Authorizer>, HttpError> {
    context.handle.shared.users().ok_or_else(|| AuthError::UsersUnknown.into())
}

/// Truncates a request path for logging and removes the object key, which may be confidential.
fn redact_path(path: &str) -> &str {
    let end = ["/keys/", "/explain/"].iter().filter_map(|before| path.find(before)).min();
    // Paths are ASCII, or they would not have been parsed.
    path.get(..end.unwrap_or(path.len()).min(MAX_LOGGED_PATH_BYTES)).unwrap_or_default()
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

fn required_permission<'a>(resource: &'a Resource, method: &Method) -> Permission<'a> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let role = if is_read { Role::Read } else { Role::Write };
    match resource {
        Resource::Admin(
            Page::Ping | Page::Livez | Page::Readyz | Page::Style | Page::Script | Page::Openapi,
        )
        | Resource::AuthChallenge(_) => Permission::Nothing,
        Resource::Object(name) => Permission::Bucket(role, Some(&name.bucket.bucket)),
        Resource::Keys(bucket) => Permission::Bucket(role, Some(&bucket.bucket)),
        Resource::Explain(name) => Permission::Bucket(Role::Read, Some(&name.bucket.bucket)),
        Resource::Properties(bucket)
        | Resource::Indexes(Some(bucket))
        | Resource::Index(IndexPath { bucket, .. })
        | Resource::IndexKeys(IndexPath { bucket, .. })
            if is_read =>
        {
            Permission::Bucket(Role::Read, Some(&bucket.bucket))
        }
        Resource::Console(tab) => Permission::Cluster(tab.role()),
        Resource::Buckets(_) => Permission::Bucket(Role::Read, None),
        Resource::Admin(Page::Index | Page::Metrics | Page::Stats | Page::Status) if is_read => {
            Permission::Cluster(Role::Monitor)
        }
        Resource::BackupStart
        | Resource::Rows
        | Resource::Leaves
        | Resource::AllProperties
        | Resource::SavedUsers
            if is_read =>
        {
            Permission::Cluster(Role::Backup)
        }
        Resource::LastBackup if *method == Method::PUT => Permission::Cluster(Role::Backup),
        Resource::Admin(_)
        | Resource::TypeProperties(_)
        | Resource::Indexes(None)
        | Resource::Ring
        | Resource::Plan
        | Resource::Transfers
            if is_read =>
        {
            Permission::Cluster(Role::Read)
        }
        _ => Permission::Cluster(Role::Admin),
    }
}

impl From<AuthError> for HttpError {
    fn from(auth_error: AuthError) -> Self {
        let message = auth_error.to_string();
        match auth_error {
            AuthError::UsersUnknown => Self::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message),
            AuthError::NoUsers | AuthError::FirstUser => {
                Self::new(StatusCode::FORBIDDEN, "auth-not-configured", message)
            }
            AuthError::Role { .. } => Self::new(StatusCode::FORBIDDEN, "forbidden", message),
            AuthError::NoSecret | AuthError::WrongSecret => {
                let error = Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message);
                error.with_header(header::WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path;

    #[test]
    fn secret_is_parsed_from_bearer_and_basic_auth() {
        let secret = |value: &str| {
            let value = HeaderValue::from_str(value).expect("a header");
            secret(&HeaderMap::from_iter([(header::AUTHORIZATION, value)]))
        };
        assert_eq!(secret("Bearer abc").as_deref(), Some("abc"));
        assert_eq!(secret("basic dXNlcjphOmI=").as_deref(), Some("a:b"));
        for invalid in ["abc", "Basic abc", "Basic dXNlcg==", "Digest x"] {
            assert_eq!(secret(invalid), None, "{invalid}");
        }
    }

    /// Checks that access to one bucket reveals nothing about other buckets, and that only admins can change
    /// cluster-wide state.
    #[test]
    fn resources_require_expected_roles() {
        let required = |method: Method, target: &str| {
            let resource = path::parse(target).expect("a resource");
            format!("{:?}", required_permission(&resource, &method))
        };
        assert_eq!(required(Method::GET, "/readyz"), "Nothing");
        assert_eq!(required(Method::GET, "/buckets/b/keys/k"), required(Method::HEAD, "/buckets/b/props"));
        assert!(required(Method::POST, "/buckets/b/keys").starts_with("Bucket(Write, Some("));
        assert_eq!(required(Method::GET, "/buckets"), "Bucket(Read, None)");
        for (role, targets) in [
            ("Cluster(Monitor)", "/ /metrics /stats /admin/status"),
            ("Cluster(Read)", "/console/data /admin/ring /admin/plan /admin/transfers"),
            (
                "Cluster(Backup)",
                "/admin/backup/start /admin/backup/objects /admin/backup/digests /admin/backup/properties /admin/backup/users",
            ),
        ] {
            for target in targets.split(' ') {
                assert_eq!(required(Method::GET, target), role, "{target}");
            }
        }
        assert_eq!(required(Method::PUT, "/admin/backup/last"), "Cluster(Backup)");
        for (method, target) in [
            (Method::DELETE, "/admin/backup/last"),
            (Method::PUT, "/admin/backup/max-age"),
            (Method::PUT, "/buckets/b/props"),
            (Method::PUT, "/types/default/props"),
            (Method::POST, "/admin/backup/objects"),
            (Method::GET, "/admin/users"),
            (Method::POST, "/admin/transfers"),
            (Method::PUT, "/admin/transfers/limit"),
            (Method::DELETE, "/admin/transfers/limit"),
            (Method::POST, "/admin/accept-data-loss"),
            (Method::GET, "/admin/erase"),
            (Method::POST, "/admin/erase"),
            (Method::POST, "/admin/plan/commit"),
            (Method::POST, "/console/plan"),
            (Method::GET, "/console/users"),
        ] {
            assert_eq!(required(method, target), "Cluster(Admin)", "{target}");
        }
    }
}
