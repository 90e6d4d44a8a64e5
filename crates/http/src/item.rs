//! The JSON representation of a key's versions, used for the items of queries and for siblings.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gramme_admin::collection::Collection;
use gramme_object::{Content, VisibleObject};
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct Item<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key's value in a JSON response, if the key has exactly one.
    #[serde(flatten)]
    only: Option<ValueJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<ValueJson<'a>>,
    context: String,
}

#[derive(Serialize)]
struct ValueJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    /// The base64-encoded value, used instead of `value` if the value is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    content_type: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<Cow<'a, str>>,
}

impl<'a> Item<'a> {
    pub(crate) fn new(key: Option<String>, object: &'a VisibleObject, context: &[u8]) -> Self {
        let mut siblings: Vec<_> = object.contents().map(ValueJson::from_content).collect();
        let only = if siblings.len() == 1 { siblings.pop() } else { None };
        Self { key, only, siblings, context: STANDARD.encode(context) }
    }
}

impl<'a> ValueJson<'a> {
    fn from_content(content: &'a Content) -> Self {
        if let Some(collection) = Collection::from_content(content) {
            let value = Some(serde_json::json!(collection).to_string().into());
            let content_type = "application/json".into();
            return Self { value, value_base64: None, content_type, content_encoding: None };
        }
        let header = |name: &str| content.header(name.as_bytes()).map(String::from_utf8_lossy);
        // Treat other control characters as binary, because JSON needs six bytes to escape each.
        let is_text = |text: &&str| text.bytes().all(|byte| byte >= b' ' || byte.is_ascii_whitespace());
        let value = std::str::from_utf8(content.as_body()).ok().filter(is_text);
        Self {
            value: value.map(Cow::from),
            value_base64: value.is_none().then(|| STANDARD.encode(content.as_body())),
            content_type: header("content-type").unwrap_or("application/octet-stream".into()),
            content_encoding: header("content-encoding"),
        }
    }
}
