//! Parses URL paths into resources.
//!
//! Buckets and keys are percent-encoded bytes, so `/` in a name is written as `%2F`.

use gramme_admin::sanitize::encode_segment;
use gramme_object::BucketType;
use percent_encoding::percent_decode_str;

use crate::console::{PLAN_PATH, Tab};
use crate::error::HttpError;

/// The bucket type and bucket name from a request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BucketName {
    pub(crate) bucket_type: String,
    pub(crate) bucket: Vec<u8>,
    /// Whether the path contained the bucket type.
    has_type: bool,
}

/// The bucket and key from a request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectName {
    pub(crate) bucket: BucketName,
    pub(crate) key: Vec<u8>,
}

/// The bucket and the name of a secondary index from a request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexPath {
    pub(crate) bucket: BucketName,
    pub(crate) name: String,
}

/// A read-only endpoint with a fixed path, such as the status, the metrics or a console asset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Page {
    Index,
    /// The web console's stylesheet.
    Style,
    Script,
    /// The OpenAPI description of the HTTP API.
    Openapi,
    Ping,
    Stats,
    Status,
    Metrics,
    Livez,
    Readyz,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Object(ObjectName),
    Keys(BucketName),
    Properties(BucketName),
    /// The HTTP endpoint for the properties of a bucket type.
    TypeProperties(String),
    /// The list of buckets in a bucket type.
    Buckets(String),
    /// The list of the secondary indexes of one bucket, or of all buckets.
    Indexes(Option<BucketName>),
    /// The definition and state of a secondary index.
    Index(IndexPath),
    /// The items of a secondary index.
    IndexKeys(IndexPath),
    Admin(Page),
    /// A page of the web console. The overview is [`Page::Index`] instead, which is also served as JSON.
    Console(Tab),
    /// The web console's request to commit or discard the plan that it has shown.
    ConsolePlan,
    /// The HTTP endpoint that shows the versions of a key on each replica.
    Explain(ObjectName),
    /// The endpoint that reports or accepts a node's data loss.
    AcceptDataLoss,
    /// The endpoint that starts the erasure of deleted values, or shows its progress.
    Erase,
    /// The HTTP endpoint that shows, adds to or discards the cluster layout changes that an operator has
    /// prepared but not committed.
    Plan,
    /// The HTTP endpoint that commits the cluster layout changes that an operator has prepared.
    Commit,
    /// The endpoint that shows the effects of layout changes without staging them.
    Preview,
    /// The endpoint that commits layout changes without staging them.
    Apply,
    /// The endpoint that removes lost members without a majority vote.
    UnsafeRecover,
    /// The HTTP endpoint that shows the progress of partition transfers between nodes, and that pauses or
    /// cancels them.
    Transfers,
    /// The HTTP endpoint that changes the rate limit for background work on all nodes.
    TransferLimit,
    /// The HTTP endpoint that lists the cluster's members and the partitions that they own.
    Ring,
    /// The HTTP endpoint that waits until the owners have all acknowledged writes, for backups.
    BackupStart,
    /// The HTTP endpoint for raw rows, for backups.
    Rows,
    /// The HTTP endpoint for the digests of the leaves of a partition's Merkle tree, for backups.
    Leaves,
    /// The HTTP endpoint that returns the property overrides of all buckets and bucket types, for backups.
    AllProperties,
    /// The HTTP endpoint that returns all users with the hashes of their secrets, for backups.
    SavedUsers,
    /// The HTTP endpoint that records or forgets the last complete backup.
    LastBackup,
    /// The HTTP endpoint that sets the age from which the last backup is overdue.
    BackupMaxAge,
    Users,
    User(String),
    /// The challenge with which a local admin command verifies the node's identity. Holds the nonce.
    AuthChallenge(String),
}

const PAGES: [(&str, Page); 10] = [
    ("/", Page::Index),
    ("/console.css", Page::Style),
    ("/console.js", Page::Script),
    ("/openapi.yaml", Page::Openapi),
    ("/ping", Page::Ping),
    ("/stats", Page::Stats),
    ("/admin/status", Page::Status),
    ("/metrics", Page::Metrics),
    ("/livez", Page::Livez),
    ("/readyz", Page::Readyz),
];

const ADMIN_PATHS: &[(&str, Resource)] = &[
    ("/admin/accept-data-loss", Resource::AcceptDataLoss),
    ("/admin/erase", Resource::Erase),
    ("/admin/plan", Resource::Plan),
    ("/admin/plan/preview", Resource::Preview),
    ("/admin/plan/apply", Resource::Apply),
    ("/admin/plan/commit", Resource::Commit),
    ("/admin/plan/unsafe-recover", Resource::UnsafeRecover),
    ("/admin/transfers", Resource::Transfers),
    ("/admin/transfers/limit", Resource::TransferLimit),
    ("/admin/ring", Resource::Ring),
    ("/admin/backup/start", Resource::BackupStart),
    ("/admin/backup/objects", Resource::Rows),
    ("/admin/backup/digests", Resource::Leaves),
    ("/admin/backup/properties", Resource::AllProperties),
    ("/admin/backup/users", Resource::SavedUsers),
    ("/admin/backup/last", Resource::LastBackup),
    ("/admin/backup/max-age", Resource::BackupMaxAge),
    ("/admin/users", Resource::Users),
    ("/admin/indexes", Resource::Indexes(None)),
];

pub(crate) fn parse(path: &str) -> Result<Resource, HttpError> {
    if let Some((_, page)) = PAGES.iter().find(|(known, _)| *known == path) {
        return Ok(Resource::Admin(*page));
    }
    if let Some(tab) = Tab::ALL.into_iter().find(|tab| tab.path() == path) {
        return Ok(Resource::Console(tab));
    }
    if path == PLAN_PATH {
        return Ok(Resource::ConsolePlan);
    }
    if let Some(name) = path.strip_prefix("/admin/explain/") {
        return explain(name);
    }
    if let Some(name) = path.strip_prefix("/admin/users/") {
        let name = String::from_utf8(decode(name)?);
        return Ok(Resource::User(name.map_err(|_| HttpError::bad_path("a user name must be UTF-8"))?));
    }
    if let Some(nonce) = path.strip_prefix("/admin/auth/challenge/") {
        return Ok(Resource::AuthChallenge(nonce.to_owned()));
    }
    if let Some((_, resource)) = ADMIN_PATHS.iter().find(|(known, _)| *known == path) {
        return Ok(resource.clone());
    }
    let unknown = || HttpError::no_such_resource(path);
    let segments: Vec<&str> = path.strip_prefix('/').ok_or_else(unknown)?.split('/').collect();
    let (bucket_type, rest) = match segments.as_slice() {
        ["types", bucket_type, rest @ ..] => (Some(*bucket_type), rest),
        rest => (None, rest),
    };
    let (bucket, rest) = match rest {
        ["buckets", bucket, rest @ ..] => (bucket, rest),
        ["buckets"] => return Ok(Resource::Buckets(type_name(bucket_type)?)),
        ["props"] if bucket_type.is_some() => return Ok(Resource::TypeProperties(type_name(bucket_type)?)),
        _ => return Err(unknown()),
    };
    let bucket_name = || BucketName::parse(bucket_type, bucket);
    let index = |name| -> Result<IndexPath, HttpError> {
        Ok(IndexPath { bucket: bucket_name()?, name: String::from_utf8_lossy(&decode(name)?).into_owned() })
    };
    match rest {
        ["keys", key] => Ok(Resource::Object(ObjectName { bucket: bucket_name()?, key: decode(key)? })),
        ["keys"] => Ok(Resource::Keys(bucket_name()?)),
        ["props"] => Ok(Resource::Properties(bucket_name()?)),
        ["indexes"] => Ok(Resource::Indexes(Some(bucket_name()?))),
        ["indexes", name] => Ok(Resource::Index(index(name)?)),
        ["indexes", name, "keys"] => Ok(Resource::IndexKeys(index(name)?)),
        ["keys", _, _, ..] => Err(HttpError::bad_path("slashes in a key must be written as %2F")),
        _ => Err(unknown()),
    }
}

/// Parses the `BUCKET/KEY` or `types/TYPE/BUCKET/KEY` path of an explain request, which shows a key's
/// versions on each replica.
fn explain(name: &str) -> Result<Resource, HttpError> {
    let segments: Vec<&str> = name.split('/').collect();
    let (bucket_type, bucket, key) = match segments[..] {
        [bucket, key] => (None, bucket, key),
        ["types", bucket_type, bucket, key] => (Some(bucket_type), bucket, key),
        _ => {
            return Err(HttpError::bad_path(
                "expected /admin/explain/{bucket}/{key}; slashes in names must be written as %2F",
            ));
        }
    };
    let bucket = BucketName::parse(bucket_type, bucket)?;
    Ok(Resource::Explain(ObjectName { bucket, key: decode(key)? }))
}

fn type_name(segment: Option<&str>) -> Result<String, HttpError> {
    let name = decode(segment.unwrap_or(BucketType::Default.name()))?;
    String::from_utf8(name).map_err(|_| HttpError::bad_path("a bucket type must be UTF-8"))
}

fn decode(segment: &str) -> Result<Vec<u8>, HttpError> {
    let mut rest = segment.as_bytes();
    while let Some(at) = rest.iter().position(|&byte| byte == b'%') {
        let is_hex = |at: usize| rest.get(at).is_some_and(u8::is_ascii_hexdigit);
        if !(is_hex(at + 1) && is_hex(at + 2)) {
            return Err(HttpError::bad_path("% must be followed by two hexadecimal digits"));
        }
        rest = &rest[at + 3..];
    }
    Ok(percent_decode_str(segment).collect())
}

impl BucketName {
    fn parse(bucket_type: Option<&str>, bucket: &str) -> Result<Self, HttpError> {
        let bucket = decode(bucket)?;
        if bucket_type.is_none()
            && let Err(error) = BucketType::default_for(&bucket)
        {
            return Err(HttpError::bad_path(&format!(
                "{error}. Start the path with /types/TYPE, or with /admin/explain/types/TYPE"
            )));
        }
        Ok(Self { bucket_type: type_name(bucket_type)?, bucket, has_type: bucket_type.is_some() })
    }
}

impl ObjectName {
    /// Returns the percent-encoded URL path of this object.
    pub(crate) fn path(&self) -> String {
        let BucketName { bucket_type, bucket, has_type } = &self.bucket;
        let prefix = if *has_type {
            format!("/types/{}", encode_segment(bucket_type.as_bytes()))
        } else {
            String::new()
        };
        format!("{prefix}/buckets/{}/keys/{}", encode_segment(bucket), encode_segment(&self.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(path: &str) -> (String, Vec<u8>, Vec<u8>) {
        match parse(path) {
            Ok(Resource::Object(name)) => (name.bucket.bucket_type, name.bucket.bucket, name.key),
            other => panic!("{path}: {other:?}"),
        }
    }

    #[test]
    fn all_paths_are_in_openapi_spec() {
        let spec = include_str!("openapi.yaml");
        let pages = PAGES.iter().map(|(path, _)| path).chain(ADMIN_PATHS.iter().map(|(path, _)| path));
        for path in pages.copied().chain(Tab::ALL.map(Tab::path)).chain([PLAN_PATH]) {
            assert!(spec.contains(&format!("\n  {path}:\n")), "{path}");
        }
    }

    #[test]
    fn bucket_and_key_are_percent_decoded_to_bytes() {
        assert_eq!(object("/buckets/b/keys/k"), ("default".into(), b"b".to_vec(), b"k".to_vec()));
        assert_eq!(
            object("/types/lww/buckets/a%2Fb/keys/%00%ff"),
            ("lww".into(), b"a/b".to_vec(), vec![0, 255])
        );
        assert_eq!(object("/buckets/keys/keys/props").2, b"props");
    }

    #[test]
    fn explain_path_parses_type_bucket_and_key() {
        let explained = |path: &str| match parse(path) {
            Ok(Resource::Explain(name)) => Some((name.bucket.bucket_type, name.bucket.bucket, name.key)),
            _ => None,
        };
        let expected =
            |name: &str, bucket: &[u8], key: &[u8]| Some((name.to_owned(), bucket.to_vec(), key.to_vec()));
        assert_eq!(explained("/admin/explain/b/a%2Fk"), expected("default", b"b", b"a/k"));
        assert_eq!(explained("/admin/explain/types/lww/b/k"), expected("lww", b"b", b"k"));
        for invalid in ["/admin/explain/b", "/admin/explain/a/b/c", "/admin/explain/types/%ff/b/k"] {
            assert_eq!(explained(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn invalid_path_returns_400_and_unknown_path_404() {
        for path in [
            "/buckets/b/keys/a/b",
            "/buckets/b/keys/%zz",
            "/buckets/b/keys/%f",
            "/types/%ff/buckets/b/keys/k",
        ] {
            assert_eq!(parse(path).expect_err("refused").status().as_u16(), 400, "{path}");
        }
        for path in ["/nothing", "/props", "/buckets/b", "/types/t/keys/k", "/admin"] {
            assert_eq!(parse(path).expect_err("refused").status().as_u16(), 404, "{path}");
        }
    }

    #[test]
    fn object_path_round_trips() {
        for path in ["/buckets/a%2Fb/keys/%00k", "/types/lww/buckets/b/keys/k~1"] {
            let Ok(Resource::Object(name)) = parse(path) else { panic!("{path}") };
            assert_eq!(name.path(), path);
        }
    }
}
