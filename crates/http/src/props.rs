//! HTTP handlers that read and change the properties of buckets and bucket types as JSON.

mod strict_keys;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::PropertiesBody;
use gramme_api::{
    ClientRequest, PropertiesChange, PropertiesError, PropertiesPatch, PropertyValue,
    Response as NodeResponse, STRICT_KEYS, Scope, StrictKeys, USERS,
};
use gramme_object::Key;
use gramme_runtime::driver::Handle;
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, StatusCode, header};
use serde_json::{Map, Value, json};

use crate::body::{PendingBody, empty};
use crate::error::HttpError;
use crate::params::Params;
use crate::path::BucketName;

/// The maximum body size of a request that sets properties.
const MAX_BODY_BYTES: usize = 64 << 10;

/// Validates a bucket name, and returns the identifier under which the bucket's properties are stored.
pub(crate) fn bucket_scope(bucket: &BucketName) -> Result<Scope, HttpError> {
    // Validates the bucket's name with an arbitrary key.
    Key::new(&bucket.bucket_type, &bucket.bucket, b"-")?;
    Ok(Scope { bucket_type: bucket.bucket_type.clone(), bucket: Some(bucket.bucket.clone().into()) })
}

/// Returns the identifier under which a bucket type's properties are stored.
pub(crate) fn type_scope(bucket_type: String) -> Scope {
    Scope { bucket_type, bucket: None }
}

pub(crate) async fn get(handle: &Handle, scope: Scope) -> Result<Response, HttpError> {
    let Some(NodeResponse::Properties(result)) =
        handle.request(ClientRequest::Properties(scope.clone())).await
    else {
        return Err(HttpError::shutting_down(false));
    };
    let Some(NodeResponse::Status(status)) = handle.request(ClientRequest::Status).await else {
        return Err(HttpError::shutting_down(false));
    };
    // Omit the properties that the cluster version does not allow, so that a client can send the response back.
    let properties = PropertiesPatch::from_properties(&result?, status.cluster_version);
    let mut body = render(&properties, status.replicas, &scope);
    if let Some(all) = handle.shared.strict_keys().filter(|_| StrictKeys::applies_to(&scope)) {
        let patterns = scope.bucket.as_ref().map_or_else(|| all.of_type(), |bucket| all.of_bucket(bucket));
        body["props"][STRICT_KEYS] = json!(patterns.map(ToString::to_string).unwrap_or_default());
    }
    let mut response = Response::new(Body::from(format!("{body}\n")));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Converts the property overrides of a bucket or bucket type to the JSON body of a request that sets them.
pub(crate) fn render_patch(patch: &PropertiesPatch) -> PropertiesBody {
    PropertiesBody { props: settings(patch) }
}

fn settings(patch: &PropertiesPatch) -> Map<String, Value> {
    let value = |setting| match setting {
        PropertyValue::Bool(flag) => json!(flag),
        PropertyValue::Number(number) => json!(number),
        PropertyValue::Text(text) => json!(text),
    };
    patch.settings().into_iter().map(|(name, setting)| (name.to_owned(), value(setting))).collect()
}

fn render(properties: &PropertiesPatch, replicas: u8, scope: &Scope) -> Value {
    let mut props = settings(properties);
    props.insert("type".to_owned(), json!(scope.bucket_type));
    props.insert("n_val".to_owned(), json!(replicas));
    if let Some(bucket) = &scope.bucket {
        props.insert("name".to_owned(), json!(String::from_utf8_lossy(bucket)));
    }
    json!({ "props": props })
}

pub(crate) async fn put(
    handle: &Handle,
    scope: Scope,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let (body, _) = PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    change(handle, scope, parts, PropertiesChange::Set(parse(&body)?)).await
}

/// Resets all properties of a bucket or bucket type to their defaults.
pub(crate) async fn delete(handle: &Handle, scope: Scope, parts: &Parts) -> Result<Response, HttpError> {
    change(handle, scope, parts, PropertiesChange::Reset).await
}

/// Applies a change on all nodes.
pub(crate) async fn change(
    handle: &Handle,
    scope: Scope,
    parts: &Parts,
    change: PropertiesChange,
) -> Result<Response, HttpError> {
    if scope.bucket_type == USERS {
        return Err(PropertiesError::UnknownType(scope.bucket_type).into());
    }
    let timeout_ms = Params::parse(&parts.uri)?.put.timeout_ms;
    match strict_keys::Proposal::new(handle, &scope, &change, timeout_ms)? {
        Some(proposal) => proposal.apply(scope, change).await?,
        None => store(handle, scope, change, timeout_ms).await??,
    }
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Stores a change on all nodes, without checking it against the existing keys. Fails if this node is stopping.
pub(crate) async fn store(
    handle: &Handle,
    scope: Scope,
    change: PropertiesChange,
    timeout_ms: u32,
) -> Result<Result<(), PropertiesError>, HttpError> {
    match handle.request(ClientRequest::SetProperties { scope, change, timeout_ms }).await {
        Some(NodeResponse::SetProperties(result)) => Ok(result),
        _ => Err(HttpError::shutting_down(true)),
    }
}

fn bad(reason: impl Into<String>) -> HttpError {
    HttpError::bad_request("bad-property", reason)
}

fn parse(body: &[u8]) -> Result<PropertiesPatch, HttpError> {
    let value: Value = crate::body::parse_json(body).map_err(|error| bad(format!("not JSON: {error}")))?;
    let props = value.get("props").and_then(Value::as_object);
    let props = props.ok_or_else(|| bad("expected an object {\"props\": {…}}"))?;
    parse_props(props)
}

fn parse_props(props: &Map<String, Value>) -> Result<PropertiesPatch, HttpError> {
    let mut patch = PropertiesPatch::default();
    for (name, value) in props {
        if name == "n_val" {
            return Err(bad("n_val: applies to the whole cluster and cannot be set for a bucket"));
        }
        let setting = match value {
            Value::Bool(flag) => Some(PropertyValue::Bool(*flag)),
            Value::String(text) => Some(PropertyValue::Text(text.clone())),
            value => value.as_u64().and_then(|number| u32::try_from(number).ok()).map(PropertyValue::Number),
        };
        let setting = setting.ok_or_else(|| bad(format!("{name}: {value} is not a valid property value")))?;
        patch.set(name, &setting).map_err(|reason| bad(format!("{name}: {reason}, not {value}")))?;
    }
    Ok(patch)
}

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(body: &[u8]) {
    let _ = parse(body);
}

#[cfg(test)]
mod tests {
    use gramme_api::BucketProperties;
    use gramme_quorum::Quorum;

    use super::*;

    /// Checks that the table of bucket properties in `docs/http-api.md` matches the help texts in the code.
    #[test]
    fn each_property_is_documented() {
        let documentation = include_str!("../../../docs/http-api.md");
        let defaults = settings(&PropertiesPatch::from_properties(
            &BucketProperties::default(),
            gramme_config::supported_version(),
        ));
        for (name, help) in BucketProperties::HELP {
            // The property of the test-only next version is not shown.
            let Some(default) = defaults.get(*name) else { continue };
            let default = default.to_string().replace('"', "`");
            let row = format!("| `{name}` |{help} | {default} |");
            assert!(documentation.contains(&row), "docs/http-api.md needs this row:\n{row}");
        }
    }

    /// Checks that property overrides survive rendering and parsing, which backups rely on.
    #[test]
    fn rendered_patch_round_trips() {
        for body in [
            r#"{"props":{"r":1,"w":"all","pr":"one","pw":"quorum","durability":"one-of-n"}}"#,
            r#"{"props":{"allow_mult":false,"max_siblings":7,"sloppy":false,"ttl":60,"read_only":true}}"#,
            r#"{"props":{"strict_keys":"lock:* *_LOCK"}}"#,
            r#"{"props":{"strict_keys":""}}"#,
        ] {
            let patch = parse(body.as_bytes()).expect("valid");
            let rendered = json!(render_patch(&patch)).to_string();
            assert_eq!(parse(rendered.as_bytes()).expect("the rendered patch parses"), patch, "{rendered}");
        }
    }

    #[test]
    fn invalid_properties_are_rejected() {
        let patch = parse(br#"{"props":{"r":1,"w":"all","durability":"buffered","allow_mult":false}}"#)
            .expect("valid");
        assert_eq!((patch.r, patch.w), (Some(Quorum::Count(1)), Some(Quorum::All)));
        for body in [
            "",
            "[]",
            "{}",
            r#"{"props":[]}"#,
            r#"{"props":{"r":"default"}}"#,
            r#"{"props":{"r":-1}}"#,
            r#"{"props":{"w":999}}"#,
            r#"{"props":{"n_val":3}}"#,
            r#"{"props":{"colour":1}}"#,
            r#"{"props":{"durability":"paper"}}"#,
            r#"{"props":{"max_siblings":"x"}}"#,
            r#"{"props":{"ttl":-1}}"#,
            r#"{"props":{"strict_keys":1}}"#,
            r#"{"props":{"ttl":"1h"}}"#,
        ] {
            assert!(parse(body.as_bytes()).is_err(), "{body}");
        }
    }
}
