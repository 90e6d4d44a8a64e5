//! `gramme user`: adds, lists and removes users.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comfy_table::{Table, presets};
use gramme_admin::sanitize::encode_segment;
use gramme_api::hash_secret;
use gramme_config::exit::{NOT_FOUND, REJECTED, exit_error};
use gramme_config::time::{ceil_secs, unix_time};
use serde_json::{Value, json};

use crate::cli::{UserArgs, UserCommand};
use crate::commands::get::write_stdout;
use crate::commands::http_client::{HttpClient, HttpRequest, HttpResponse};

pub(crate) fn run(args: &UserArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(6))?;
    match &args.command {
        UserCommand::List => write_stdout(render(&list(&client)?).as_bytes()),
        UserCommand::Add { name, role, buckets, ttl, replace } => {
            let list = list(&client)?;
            let existing = users(&list).find(|user| user["name"] == **name);
            if existing.is_some() != *replace {
                let message = match replace {
                    true => format!("there is no user {name}"),
                    false => format!("there is a user {name}; --replace gives him another secret"),
                };
                return Err(exit_error(if *replace { NOT_FOUND } else { REJECTED }, message));
            }
            let secret = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
            let digest: String = hash_secret(&secret).iter().map(|byte| format!("{byte:02x}")).collect();
            let existing_field = |field: &str| existing.map(|user| user[field].clone()).unwrap_or_default();
            let expires_at = match ttl {
                Some(ttl) => json!(unix_time().as_secs().saturating_add(ceil_secs(*ttl))),
                None => json!(existing_field("until").as_u64().unwrap_or_default()),
            };
            let role = role.as_ref().map_or_else(|| existing_field("role"), |role| json!(role));
            let buckets =
                if buckets.is_empty() && *replace { existing_field("buckets") } else { json!(buckets) };
            let body = json!({ "role": role, "buckets": buckets, "until": expires_at, "digest": digest })
                .to_string();
            let response = send(&client, "PUT", name, body.into_bytes());
            // If it is uncertain whether the user was added, the secret may be needed.
            if !matches!(&response, Ok(response) if (400..500).contains(&response.status)) {
                write_stdout(format!("{secret}\n").as_bytes())?;
            }
            check_success(response?)?;
            let added = json!({ "name": name, "role": role, "until": expires_at });
            warn_without_admin(users(&list).filter(|user| user["name"] != **name).chain([&added]));
            Ok(())
        }
        UserCommand::Remove { name } => {
            let list = list(&client)?;
            check_success(send(&client, "DELETE", name, Vec::new())?)?;
            warn_without_admin(users(&list).filter(|user| user["name"] != **name));
            write_stdout(format!("removed {name}\n").as_bytes())
        }
    }
}

fn warn_without_admin<'a>(mut users: impl Iterator<Item = &'a Value>) {
    if !users.any(|user| user["role"] == "admin" && user["until"] == 0) {
        eprintln!(
            "gramme: there is no admin whose secret never ends, and commands without --config need one: `gramme user add NAME --role admin --config FILE` makes one on a node's machine"
        );
    }
}

fn list(client: &HttpClient) -> anyhow::Result<Value> {
    Ok(serde_json::from_slice(&client.admin("GET", "/admin/users")?)?)
}

fn users(list: &Value) -> impl Iterator<Item = &Value> {
    list["users"].as_array().into_iter().flatten()
}

fn send(client: &HttpClient, method: &str, name: &str, body: Vec<u8>) -> anyhow::Result<HttpResponse> {
    let path = format!("/admin/users/{}", encode_segment(name.as_bytes()));
    client.send(&HttpRequest { method, ..HttpRequest::json(&path, body) })
}

fn check_success(response: HttpResponse) -> anyhow::Result<()> {
    if response.status < 300 { Ok(()) } else { Err(response.error()) }
}

fn render(list: &Value) -> String {
    if users(list).next().is_none() {
        let access = match list["closed"] == true {
            true => "only the operators of nodes get in: `gramme user add --config FILE`",
            false => "everybody on the nodes' machines may do everything, and nobody else anything",
        };
        return format!("there are no users: {access}\n");
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["name", "role", "buckets", "until"]);
    for user in users(list) {
        let buckets: Vec<_> =
            user["buckets"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let expires_at = user["until"].as_u64().filter(|expires_at| *expires_at > 0).map_or_else(
            String::new,
            |expires_at| {
                humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_secs(expires_at))
                    .to_string()
            },
        );
        let text = |name: &str| user[name].as_str().unwrap_or_default().to_owned();
        table.add_row([text("name"), text("role"), buckets.join(" "), expires_at]);
    }
    format!("{}\n", table.trim_fmt())
}
