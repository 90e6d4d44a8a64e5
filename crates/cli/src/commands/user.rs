//! `gramme user`: adds, lists and removes users.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comfy_table::{Table, presets};
use gramme_admin::sanitize::encode_segment;
use gramme_api::hash_secret;
use gramme_config::exit::{NOT_FOUND, REFUSED, failure};
use gramme_config::time::{seconds, since_1970};
use serde_json::{Value, json};

use crate::cli::{UserArgs, UserWhat};
use crate::commands::get::write_out;
use crate::commands::http_client::{Answer, Call, Remote};

pub(crate) fn run(args: &UserArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_secs(6))?;
    match &args.what {
        UserWhat::List => write_out(render(&list(&remote)?).as_bytes()),
        UserWhat::Add { name, role, buckets, ttl, replace } => {
            let list = list(&remote)?;
            let known = users(&list).find(|user| user["name"] == **name);
            if known.is_some() != *replace {
                let what = match replace {
                    true => format!("there is no user {name}"),
                    false => format!("there is a user {name}; --replace gives him another secret"),
                };
                return Err(failure(if *replace { NOT_FOUND } else { REFUSED }, what));
            }
            let secret = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
            let digest: String = hash_secret(&secret).iter().map(|byte| format!("{byte:02x}")).collect();
            let kept = |field: &str| known.map(|user| user[field].clone()).unwrap_or_default();
            let until = match ttl {
                Some(ttl) => json!(since_1970().as_secs().saturating_add(seconds(*ttl))),
                None => json!(kept("until").as_u64().unwrap_or_default()),
            };
            let role = role.as_ref().map_or_else(|| kept("role"), |role| json!(role));
            let buckets = if buckets.is_empty() && *replace { kept("buckets") } else { json!(buckets) };
            let body =
                json!({ "role": role, "buckets": buckets, "until": until, "digest": digest }).to_string();
            let answer = send(&remote, "PUT", name, body.into_bytes());
            // If it is uncertain whether the user was added, the secret may be needed.
            if !matches!(&answer, Ok(answer) if (400..500).contains(&answer.status)) {
                write_out(format!("{secret}\n").as_bytes())?;
            }
            done(answer?)?;
            let added = json!({ "name": name, "role": role, "until": until });
            warn_without_admin(users(&list).filter(|user| user["name"] != **name).chain([&added]));
            Ok(())
        }
        UserWhat::Remove { name } => {
            let list = list(&remote)?;
            done(send(&remote, "DELETE", name, Vec::new())?)?;
            warn_without_admin(users(&list).filter(|user| user["name"] != **name));
            write_out(format!("removed {name}\n").as_bytes())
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

fn list(remote: &Remote) -> anyhow::Result<Value> {
    Ok(serde_json::from_slice(&remote.admin("GET", "/admin/users")?)?)
}

fn users(list: &Value) -> impl Iterator<Item = &Value> {
    list["users"].as_array().into_iter().flatten()
}

fn send(remote: &Remote, method: &str, name: &str, body: Vec<u8>) -> anyhow::Result<Answer> {
    let path = format!("/admin/users/{}", encode_segment(name.as_bytes()));
    remote.call(&Call { method, ..Call::json(&path, body) })
}

fn done(answer: Answer) -> anyhow::Result<()> {
    if answer.status < 300 { Ok(()) } else { Err(answer.error()) }
}

fn render(list: &Value) -> String {
    if users(list).next().is_none() {
        let who = match list["closed"] == true {
            true => "only the operators of nodes get in: `gramme user add --config FILE`",
            false => "everybody on the nodes' machines may do everything, and nobody else anything",
        };
        return format!("there are no users: {who}\n");
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["name", "role", "buckets", "until"]);
    for user in users(list) {
        let buckets: Vec<_> =
            user["buckets"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let until = user["until"].as_u64().filter(|until| *until > 0).map_or_else(String::new, |until| {
            humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_secs(until)).to_string()
        });
        let text = |name: &str| user[name].as_str().unwrap_or_default().to_owned();
        table.add_row([text("name"), text("role"), buckets.join(" "), until]);
    }
    format!("{}\n", table.trim_fmt())
}
