//! `gramme user`: adds, lists and removes users.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comfy_table::{Table, presets};
use gramme_admin::sanitize::encode_segment;
use gramme_admin::users::{PermissionsRequest, PutUserRequest, UserInfo, UsersResponse};
use gramme_api::{Role, hash_secret};
use gramme_config::exit::{NOT_FOUND, REJECTED, USAGE, exit_error};
use gramme_config::time::{ceil_secs, unix_time};

use crate::cli::{UserArgs, UserCommand};
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, may_have_written};

/// The lengths that a secret may have. Its hash is fast, so a short secret could be guessed from a backup.
const SECRET_LENGTHS: RangeInclusive<usize> = 32..=256;

pub(crate) fn run(args: &UserArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(6))?;
    match &args.command {
        UserCommand::List => write_stdout(render(&list(&client)?).as_bytes()),
        UserCommand::Add { name, role, buckets, ttl, secret_file }
        | UserCommand::RotateSecret { name, role, buckets, ttl, secret_file, .. } => {
            let (is_rotation, keep_old) = match args.command {
                UserCommand::RotateSecret { keep_old, .. } => (true, keep_old),
                _ => (false, None),
            };
            let given = secret_file.as_deref().map(read_secret).transpose()?;
            let list = list(&client)?;
            let existing = find(&list, name, is_rotation)?;
            let secret = given.unwrap_or_else(|| URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
            let secret_hash: String = hash_secret(&secret).iter().map(|byte| format!("{byte:02x}")).collect();
            let after = |duration: Duration| unix_time().as_secs().saturating_add(ceil_secs(duration));
            let expires_at = ttl.map(after).or(existing.map(|user| user.expires_at)).unwrap_or(0);
            let role = match role {
                Some(role) => role.parse::<Role>().map_err(anyhow::Error::msg)?,
                None => existing.map(|user| user.role).context("a new user needs a --role")?,
            };
            let buckets = match existing {
                Some(user) if buckets.is_empty() => user.buckets.clone(),
                _ => buckets.to_vec(),
            };
            let request = PutUserRequest {
                role,
                secret_hash,
                buckets,
                expires_at,
                keep_old_until: keep_old.map(after),
            };
            let response = send(&client, "PUT", name, serde_json::to_vec(&request)?);
            // Also print the secret if the outcome is unknown, because the user may have been added.
            if secret_file.is_none() && may_have_written() {
                write_stdout(format!("{secret}\n").as_bytes())?;
            }
            check_success(response?)?;
            if role != Role::Admin || expires_at != 0 {
                warn_without_admin(list.users.iter().filter(|user| user.name != *name));
            }
            Ok(())
        }
        UserCommand::SetPermissions { name, role, buckets, all_buckets } => {
            let buckets = (*all_buckets || !buckets.is_empty()).then(|| buckets.clone());
            set_permissions(&client, name, role.as_deref(), buckets)
        }
        UserCommand::Remove { name } => {
            let list = list(&client)?;
            check_success(send(&client, "DELETE", name, Vec::new())?)?;
            warn_without_admin(list.users.iter().filter(|user| user.name != *name));
            write_stdout(format!("removed {name}\n").as_bytes())
        }
    }
}

/// Changes the permissions that are not `None`.
fn set_permissions(
    client: &HttpClient,
    name: &str,
    role: Option<&str>,
    buckets: Option<Vec<String>>,
) -> anyhow::Result<()> {
    let list = list(client)?;
    let before = find(&list, name, true)?.context("the user does not exist")?;
    let role = role.map_or(Ok(before.role), str::parse).map_err(anyhow::Error::msg)?;
    let buckets = buckets.unwrap_or_else(|| before.buckets.clone());
    let request = PermissionsRequest { role, buckets: buckets.clone() };
    check_success(send(client, "PATCH", name, serde_json::to_vec(&request)?)?)?;
    let after = UserInfo { role, buckets, ..before.clone() };
    write_stdout(render(&UsersResponse { users: vec![after], ..list }).as_bytes())
}

/// Returns the user `name`, which must exist if and only if `must_exist` is set.
fn find<'a>(list: &'a UsersResponse, name: &str, must_exist: bool) -> anyhow::Result<Option<&'a UserInfo>> {
    match (list.users.iter().find(|user| user.name == name), must_exist) {
        (None, true) => Err(exit_error(NOT_FOUND, format!("user {name} does not exist"))),
        (Some(_), false) => Err(exit_error(
            REJECTED,
            format!(
                "user {name} already exists; to replace the secret, run `gramme user rotate-secret {name}`"
            ),
        )),
        (existing, _) => Ok(existing),
    }
}

/// Reads a secret from a file, or from standard input if `path` is `-`.
fn read_secret(path: &Path) -> anyhow::Result<String> {
    let name = path.display();
    let text = gramme_text::read_file(if path == "-" { Path::new("/dev/stdin") } else { path })
        .map_err(|error| exit_error(USAGE, format!("cannot read {name}: {error}")))?;
    let secret = gramme_text::trim(&text);
    if SECRET_LENGTHS.contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(secret.to_owned());
    }
    let (min, max) = SECRET_LENGTHS.into_inner();
    Err(exit_error(
        USAGE,
        format!(
            "the secret in {name} must have {min} to {max} printable ASCII characters and no spaces; nothing was changed"
        ),
    ))
}

pub(crate) fn warn_without_admin<'a>(mut users: impl Iterator<Item = &'a UserInfo>) {
    if !users.any(|user| user.role == Role::Admin && user.expires_at == 0) {
        eprintln!(
            "gramme: no admin has a non-expiring secret, and admin commands without --config need an \
             admin; add one on a node's machine with `gramme user add NAME --role admin --config FILE`"
        );
    }
}

pub(crate) fn list(client: &HttpClient) -> anyhow::Result<UsersResponse> {
    client.get_json("/admin/users")
}

/// Sends a request that adds, changes or removes the user `name`.
pub(super) fn send(
    client: &HttpClient,
    method: &str,
    name: &str,
    body: Vec<u8>,
) -> anyhow::Result<HttpResponse> {
    let path = format!("/admin/users/{}", encode_segment(name.as_bytes()));
    client.send(&HttpRequest { method, ..HttpRequest::json(&path, body) })
}

/// Converts an unsuccessful response to an error.
pub(super) fn check_success(response: HttpResponse) -> anyhow::Result<()> {
    if response.status < 300 { Ok(()) } else { Err(response.error()) }
}

fn render(list: &UsersResponse) -> String {
    if list.users.is_empty() {
        let access = match list.auth_enabled {
            true => {
                "only commands with --config have access; add a user with `gramme user add --config FILE`"
            }
            false => "local clients have full access, and remote clients have none",
        };
        return format!("there are no users: {access}\n");
    }
    let mut table = Table::new();
    let time =
        |seconds| humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_secs(seconds));
    table.load_style(presets::NOTHING).set_header(["name", "role", "buckets", "expires", ""]);
    for user in &list.users {
        let expires_at = if user.expires_at == 0 { String::new() } else { time(user.expires_at).to_string() };
        let old = user.old_secret_expires_at.map(|until| format!("old secret valid until {}", time(until)));
        let shared = user.shared_secret.then(|| "another user has the same secret".to_owned());
        let notes = Vec::from_iter(old.into_iter().chain(shared)).join("; ");
        table.add_row([
            user.name.clone(),
            user.role.name().to_owned(),
            Vec::from_iter(user.buckets.iter().map(|bucket| bucket.escape_debug().to_string())).join(" "),
            expires_at,
            notes,
        ]);
    }
    format!("{}\n", table.trim_fmt())
}
