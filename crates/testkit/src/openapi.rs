//! Validates HTTP responses against the specification that nodes serve at `/openapi.yaml`, and finds
//! operations that no test uses.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use serde_json::Value;

/// A node's OpenAPI specification, with a record of which operations were tested.
#[derive(Clone, Debug)]
pub struct Openapi {
    spec: Arc<Value>,
    /// The method and path template of each operation whose response was checked.
    used: Arc<Mutex<BTreeSet<(String, String)>>>,
}

impl Openapi {
    /// Parses a specification in YAML.
    pub fn parse(text: &[u8]) -> anyhow::Result<Self> {
        let spec = serde_saphyr::from_slice::<Value>(text).context("openapi.yaml")?;
        Ok(Self { spec: Arc::new(spec), used: Arc::default() })
    }

    /// Checks that the specification allows a response's status, content type and body, and marks the
    /// operation as used.
    pub(crate) fn check(
        &self,
        method: &str,
        path: &str,
        status: u16,
        kind: &str,
        body: &[u8],
    ) -> anyhow::Result<()> {
        let method = if method == "HEAD" { "get".to_owned() } else { method.to_lowercase() };
        let Some((template, operation)) = self.operation(&method, path) else {
            ensure!((400..500).contains(&status), "an undocumented operation must return a 4xx status");
            return Ok(());
        };
        self.used.lock().insert((method, template));
        let responses = &operation["responses"];
        let response = responses.get(status.to_string()).or_else(|| responses.get("default"));
        let response =
            self.resolve_ref(response.with_context(|| format!("status {status} is not documented"))?);
        if body.is_empty() {
            return Ok(());
        }
        let kind = kind.split(';').next().unwrap_or_default();
        let content = response["content"].get(kind).or_else(|| response["content"].get("*/*"));
        let content = content.with_context(|| format!("content type '{kind}' is not documented"))?;
        let Some(schema) = content.get("schema").filter(|_| kind == "application/json") else {
            return Ok(());
        };
        self.validate(schema, &serde_json::from_slice(body)?)
    }

    /// Returns the target of `part` if it is a `$ref`, and otherwise `part` itself.
    fn resolve_ref<'a>(&'a self, part: &'a Value) -> &'a Value {
        let pointer = part["$ref"].as_str().map(|pointer| pointer.trim_start_matches('#'));
        pointer.and_then(|pointer| self.spec.pointer(pointer)).unwrap_or(part)
    }

    /// Validates a value against the subset of JSON Schema that the specification uses. A full validator
    /// library would add a minute of build time.
    fn validate(&self, schema: &Value, value: &Value) -> anyhow::Result<()> {
        let schema = self.resolve_ref(schema);
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let is_one =
            |allowed: &Value, it: &Value| allowed.as_array().map_or(allowed == it, |all| all.contains(it));
        ensure!(
            schema["type"].is_null() || is_one(&schema["type"], &kind.into()),
            "{value} is not of type {}",
            schema["type"]
        );
        ensure!(
            schema["enum"].is_null() || is_one(&schema["enum"], value),
            "{value} is not one of {}",
            schema["enum"]
        );
        for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            ensure!(value.get(name).is_some(), "{name} is missing in {value}");
        }
        for (name, part) in value.as_object().into_iter().flatten() {
            self.validate(&schema["properties"][name], part).with_context(|| name.clone())?;
        }
        value.as_array().into_iter().flatten().try_for_each(|item| self.validate(&schema["items"], item))
    }

    /// Returns the path template and the operation in the specification that match a request.
    fn operation(&self, method: &str, path: &str) -> Option<(String, &Value)> {
        let path: Vec<&str> = path.split('?').next()?.split('/').collect();
        let fits = |template: &&String| {
            let parts: Vec<&str> = template.split('/').collect();
            parts.len() == path.len()
                && parts
                    .iter()
                    .zip(&path)
                    .all(|(part, typed)| part == typed || part.starts_with('{') && !typed.is_empty())
        };
        let mut paths =
            self.spec["paths"].as_object()?.iter().filter(|(_, operations)| operations.get(method).is_some());
        // Literal paths take precedence over templates with parameters.
        let (template, operations) = paths
            .clone()
            .find(|(known, _)| **known == path.join("/"))
            .or_else(|| paths.find(|(known, _)| fits(known)))?;
        Some((template.clone(), operations.get(method)?))
    }

    /// Returns the documented operations for which no response was checked.
    pub fn unused(&self) -> Vec<String> {
        let used = self.used.lock();
        let paths = self.spec["paths"].as_object().into_iter().flatten();
        let all = paths.flat_map(|(path, operations)| {
            operations
                .as_object()
                .into_iter()
                .flatten()
                .map(move |(method, _)| (method.clone(), path.clone()))
        });
        let is_unused = |operation: &(String, String)| {
            !["parameters", "description"].contains(&&*operation.0) && !used.contains(operation)
        };
        all.filter(is_unused).map(|(method, path)| format!("{method} {path}")).collect()
    }
}
