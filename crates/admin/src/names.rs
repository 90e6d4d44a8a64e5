//! Nodes by what people call them: commands take names, addresses and the beginnings of ids, and everybody who answers people
//! does so with names.

use gramme_config::exit::{NOT_FOUND, USAGE, failure};
use gramme_transport::Role;
use serde_json::Value;

/// The shortest beginning of an id that is accepted.
const SHORTEST: usize = 4;

struct Known {
    id: String,
    name: String,
    http: String,
}

/// All nodes that a status names.
pub struct Names(Vec<Known>);

impl Names {
    pub fn of(status: &Value) -> Self {
        let nodes =
            ["nodes", "joined"].iter().flat_map(|name| status[*name].as_array().into_iter().flatten());
        let known = |node: &Value| {
            let [id, name, http] =
                ["id", "name", "http"].map(|name| node[name].as_str().unwrap_or_default().to_owned());
            Known { id, name, http }
        };
        Self(nodes.map(known).collect())
    }

    /// Knows a native client by its name, too.
    pub fn add_client(&mut self, name: &str) {
        let id = Role::Client(name.to_owned()).id().to_string();
        self.0.push(Known { id, name: name.to_owned(), http: String::new() });
    }

    /// The id of the node that is meant. An id that is not known is left to the node to judge.
    pub fn id(&self, typed: &str) -> anyhow::Result<String> {
        let is_id = typed.len() == 16 && typed.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_exact = |known: &&Known| [&known.name, &known.http, &known.id].contains(&&typed.to_owned());
        let begins = |known: &&Known| typed.len() >= SHORTEST && known.id.starts_with(typed);
        let mut meant: Vec<&Known> = self.0.iter().filter(is_exact).collect();
        if meant.is_empty() {
            meant = self.0.iter().filter(begins).collect();
        }
        match meant[..] {
            [known] => Ok(known.id.clone()),
            [] if is_id => Ok(typed.to_owned()),
            [] => {
                let all: Vec<_> =
                    self.0.iter().map(|known| format!("{} ({})", known.name, known.http)).collect();
                Err(failure(NOT_FOUND, format!("there is no node '{typed}'; there are: {}", all.join(", "))))
            }
            _ => {
                let ids: Vec<_> = meant.iter().map(|known| known.id.as_str()).collect();
                Err(failure(USAGE, format!("'{typed}' may be any of these nodes: {}", ids.join(", "))))
            }
        }
    }

    /// The same answer with names in place of ids, for people.
    pub fn told(&self, mut answer: Value) -> Value {
        match &mut answer {
            Value::String(text) => *text = self.tell(text),
            Value::Array(parts) => parts.iter_mut().for_each(|part| *part = self.told(part.take())),
            Value::Object(parts) => parts.values_mut().for_each(|part| *part = self.told(part.take())),
            _ => {}
        }
        answer
    }

    /// Replaces ids where a name means one node only.
    pub fn tell(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for Known { id, name, .. } in &self.0 {
            let is_unique =
                !name.is_empty() && self.0.iter().filter(|other| other.name == *name).count() == 1;
            if is_unique {
                text = text.replace(id, name);
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_meant_by_name_address_or_id() {
        let node = |id: &str, name: &str, http: &str| json!({ "id": id, "name": name, "http": http });
        let nodes = [
            node("00aa11bb22cc33dd", "n1", "h:1"),
            node("00aa99bb22cc33dd", "x", "h:2"),
            node("ff", "x", "h:3"),
        ];
        let names = Names::of(&json!({ "nodes": nodes }));
        let id = |typed: &str| names.id(typed).map_err(|error| error.to_string());
        for typed in ["n1", "h:1", "00aa1", "00aa11bb22cc33dd"] {
            assert_eq!(id(typed).as_deref(), Ok("00aa11bb22cc33dd"), "{typed}");
        }
        assert_eq!(id("1234567890abcdef").as_deref(), Ok("1234567890abcdef"), "it may be gone for long");
        assert!(id("x").is_err_and(|error| error.contains("any of these nodes: 00aa99bb22cc33dd, ff")));
        assert!(id("00aa").is_err() && id("00a").is_err_and(|error| error.contains("there are: n1 (")));
        assert_eq!(names.tell("add 00aa11bb22cc33dd and ff"), "add n1 and ff");
    }
}
