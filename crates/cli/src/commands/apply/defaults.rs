//! The section `[defaults]` of a layout file, which sets the quorums of all bucket types.
//!
//! Properties are not part of the layout, and a node checks them against the current N. They are therefore validated with
//! the file, and set after its plan is committed.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{anyhow, ensure};
use gramme_api::{PropertiesPatch, PropertyValue};
use gramme_object::BucketType;
use serde::{Deserialize, Serialize};

use crate::http_client::{HttpClient, HttpRequest};

/// The properties that depend on the topology. They mean the same for every type except `strict`, which has none of them.
const NAMES: [&str; 7] = ["r", "w", "pr", "pw", "zones", "sloppy", "coordinator"];

/// The values of some properties, by name.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Defaults(BTreeMap<String, Setting>);

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(untagged, expecting = "expected a number of replicas, a string, true or false")]
enum Setting {
    Bool(bool),
    Number(u32),
    Text(String),
}

#[derive(Deserialize, Serialize)]
struct Body<T> {
    props: T,
}

/// The properties in which a bucket type differs from the file.
pub(super) struct TypeChange {
    bucket_type: BucketType,
    changed: Defaults,
}

fn path(bucket_type: BucketType) -> String {
    format!("/types/{bucket_type}/props")
}

impl Defaults {
    /// Checks the properties for a cluster with N = `replicas`, and spells their values as the nodes do.
    pub(super) fn validated(self, replicas: u8) -> anyhow::Result<Self> {
        let mut patch = PropertiesPatch::default();
        for (name, setting) in self.0 {
            ensure!(
                NAMES.contains(&name.as_str()),
                "{name}: expected one of {}; set other properties with `gramme props`",
                NAMES.join(", ")
            );
            let value = match setting {
                Setting::Bool(flag) => PropertyValue::Bool(flag),
                Setting::Number(number) => PropertyValue::Number(number),
                Setting::Text(text) => PropertyValue::Text(text),
            };
            patch.set(&name, &value).map_err(|reason| anyhow!("{name}: {reason}"))?;
        }
        patch.validate(replicas)?;
        let setting = |value| match value {
            PropertyValue::Bool(flag) => Setting::Bool(flag),
            PropertyValue::Number(number) => Setting::Number(number),
            PropertyValue::Text(text) => Setting::Text(text),
        };
        Ok(Self(
            patch.settings().into_iter().map(|(name, value)| (name.to_owned(), setting(value))).collect(),
        ))
    }

    /// Returns the changes that give every bucket type these properties.
    ///
    /// If the file `has_sites`, they replace the properties with which a type has imitated sites. Its numbers would never be
    /// lowered, so the failure of one node would stop an isolated site.
    pub(super) fn difference(&self, client: &HttpClient, has_sites: bool) -> anyhow::Result<Vec<TypeChange>> {
        let mut changes = Vec::new();
        if self.0.is_empty() && !has_sites {
            return Ok(changes);
        }
        for &bucket_type in BucketType::ALL.iter().filter(|each| **each != BucketType::Strict) {
            let current: Body<Self> = client.get_json(&path(bucket_type))?;
            let text = |value: &str| Setting::Text(value.to_owned());
            let mut changed = BTreeMap::new();
            if has_sites && current.props.0.get("coordinator") == Some(&text("zone")) {
                let replaced = [("coordinator", "site"), ("r", "quorum"), ("w", "quorum")];
                changed.extend(replaced.map(|(name, value)| (name.to_owned(), text(value))));
            }
            changed.extend(self.0.clone());
            changed.retain(|name, setting| current.props.0.get(name) != Some(setting));
            if !changed.is_empty() {
                changes.push(TypeChange { bucket_type, changed: Self(changed) });
            }
        }
        Ok(changes)
    }
}

impl TypeChange {
    pub(super) fn apply(&self, client: &HttpClient) -> anyhow::Result<()> {
        let body = serde_json::to_vec(&Body { props: &self.changed })?;
        let response = client
            .send(&HttpRequest { method: "PUT", ..HttpRequest::json(&path(self.bucket_type), body) })?;
        if response.status < 300 { Ok(()) } else { Err(response.error()) }
    }
}

impl fmt::Display for TypeChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "set")?;
        for (name, setting) in &self.changed.0 {
            match setting {
                Setting::Bool(flag) => write!(f, " {name}={flag}")?,
                Setting::Number(number) => write!(f, " {name}={number}")?,
                Setting::Text(text) => write!(f, " {name}={text}")?,
            }
        }
        write!(f, " for the type {}", self.bucket_type)
    }
}
