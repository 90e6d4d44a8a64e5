//! Request and response bodies of `/admin/users`.

use gramme_api::Role;
use serde::{Deserialize, Serialize};

/// The response to `GET /admin/users`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UsersResponse {
    pub users: Vec<UserInfo>,
    /// Whether requests must be authenticated.
    pub auth_enabled: bool,
}

/// A user, without the hash of its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UserInfo {
    pub name: String,
    #[serde(with = "role_name")]
    pub role: Role,
    /// The buckets that the user can access. An empty list allows all buckets.
    pub buckets: Vec<String>,
    /// The Unix time in seconds at which the secret expires, or 0 if it never expires.
    pub expires_at: u64,
    /// The Unix time in seconds until which the secret from before the last rotation is valid, if it still is.
    pub old_secret_expires_at: Option<u64>,
    /// Whether a secret of this user is rejected, because another user has it too.
    #[serde(default)]
    pub shared_secret: bool,
}

/// The body of `PUT /admin/users/{name}`, which adds or replaces a user.
///
/// The client generates the secret, so it still has the secret if the response is lost. Backup manifests store
/// users in the same form, so the field names are part of the backup format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutUserRequest {
    #[serde(with = "role_name")]
    pub role: Role,
    /// The BLAKE3 hash of the secret, in hexadecimal.
    pub secret_hash: String,
    /// The buckets that the user can access. An empty list allows all buckets.
    #[serde(default)]
    pub buckets: Vec<String>,
    /// The Unix time in seconds at which the secret expires, or 0 if it never expires.
    #[serde(default)]
    pub expires_at: u64,
    /// The Unix time in seconds until which the user's existing secret stays valid too. By default, it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_until: Option<u64>,
}

/// The body of `PATCH /admin/users/{name}`, which replaces a user's permissions and keeps its secrets.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PermissionsRequest {
    #[serde(with = "role_name")]
    pub role: Role,
    /// The buckets that the user can access. An empty list allows all buckets.
    pub buckets: Vec<String>,
}

/// Serializes a role as its name.
mod role_name {
    use gramme_api::Role;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(role.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
        String::deserialize(deserializer)?.parse::<Role>().map_err(serde::de::Error::custom)
    }
}
