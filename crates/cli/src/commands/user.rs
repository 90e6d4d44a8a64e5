//! `gramme user`: adds, lists and removes users.

use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comfy_table::{Table, presets};
use gramme_admin::sanitize::encode_segment;
use gramme_admin::users::{PutUserRequest, UserInfo, UsersResponse};
use gramme_api::{Role, hash_secret};
use gramme_config::exit::{NOT_FOUND, REJECTED, exit_error};
use gramme_config::time::{ceil_secs, unix_time};

use crate::cli::{UserArgs, UserCommand};
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse};

pub(crate) fn run(args: &UserArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(6))?;
    match &args.command {
        UserCommand::List => write_stdout(render(&list(&client)?).as_bytes()),
        UserCommand::Add { name, role, buckets, ttl }
        | UserCommand::RotateSecret { name, role, buckets, ttl } => {
            let is_rotation = matches!(args.command, UserCommand::RotateSecret { .. });
            let list = list(&client)?;
            let existing = list.users.iter().find(|user| user.name == *name);
            if existing.is_some() != is_rotation {
                let message = match is_rotation {
                    true => format!("user {name} does not exist"),
                    false => format!(
                        "user {name} already exists; to replace the secret, run `gramme user \
                         rotate-secret {name}`"
                    ),
                };
                return Err(exit_error(if is_rotation { NOT_FOUND } else { REJECTED }, message));
            }
            let secret = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
            let secret_hash: String = hash_secret(&secret).iter().map(|byte| format!("{byte:02x}")).collect();
            let expires_at = match ttl {
                Some(ttl) => unix_time().as_secs().saturating_add(ceil_secs(*ttl)),
                None => existing.map_or(0, |user| user.expires_at),
            };
            let role = match role {
                Some(role) => role.parse::<Role>().map_err(anyhow::Error::msg)?,
                None => existing.map(|user| user.role).context("a new user needs a --role")?,
            };
            let buckets = match existing {
                Some(user) if buckets.is_empty() => user.buckets.clone(),
                _ => buckets.to_vec(),
            };
            let request = PutUserRequest { role, secret_hash, buckets, expires_at };
            let response = send(&client, "PUT", name, serde_json::to_vec(&request)?);
            // Also print the secret if the outcome is unknown, because the user may have been added.
            if !matches!(&response, Ok(response) if (400..500).contains(&response.status)) {
                write_stdout(format!("{secret}\n").as_bytes())?;
            }
            check_success(response?)?;
            let added = UserInfo { name: name.to_owned(), role, buckets: request.buckets, expires_at };
            warn_without_admin(list.users.iter().filter(|user| user.name != *name).chain([&added]));
            Ok(())
        }
        UserCommand::Remove { name } => {
            let list = list(&client)?;
            check_success(send(&client, "DELETE", name, Vec::new())?)?;
            warn_without_admin(list.users.iter().filter(|user| user.name != *name));
            write_stdout(format!("removed {name}\n").as_bytes())
        }
    }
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

/// Sends a request that adds, replaces or removes the user `name`.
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
    table.load_preset(presets::NOTHING).set_header(["name", "role", "buckets", "expires"]);
    for user in &list.users {
        let expires_at = match user.expires_at {
            0 => String::new(),
            seconds => {
                humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_secs(seconds))
                    .to_string()
            }
        };
        table.add_row([user.name.clone(), user.role.name().to_owned(), user.buckets.join(" "), expires_at]);
    }
    format!("{}\n", table.trim_fmt())
}
