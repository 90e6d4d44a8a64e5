//! Entry points for the fuzz target `fuzz/targets/index.rs`. Not part of the crate's API.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::gramme_vclock::{Actor, Context, Dot};
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use serde_json::Value;

use crate::extract::SKIPPED_PREFIX;
use crate::{Definition, Field, FieldType, Index, IndexName, Query, stored_rows};

/// Indexes arbitrary input as a value, and compares the terms with those of a fully parsed document.
///
/// Also checks that the rows of one index do not depend on the others, and that any bytes are safe as a row or a cursor.
pub fn values(input: &[u8]) {
    let key = Key::new("default", "b", "k").expect("a valid key");
    let content = Some(Content::from_body(input));
    let version = Sibling {
        timestamp: Timestamp(1),
        write_id: 0,
        expires_at_ms: None,
        content,
        origin: None,
        strict: None,
    };
    let object = Object::from_write(&Context::new(), Dot { actor: Actor(1), counter: 1 }, version);
    let fields = ["a", "b", "a.b"].map(|name| {
        [FieldType::String, FieldType::Number].map(|field_type| Field { name: name.to_owned(), field_type })
    });
    let name = IndexName::new("default", "b", "i").expect("a valid name");
    let to_index = |field| Index {
        name: name.clone(),
        id: 0,
        definition: Definition { fields: vec![field], ..Definition::default() },
    };
    let indexes: Vec<_> = fields.concat().into_iter().map(to_index).collect();
    let together = stored_rows(&indexes.iter().collect::<Vec<_>>(), &key, &object);
    for (index, stored) in indexes.into_iter().zip(together) {
        assert_eq!(stored_rows(&[&index], &key, &object), std::slice::from_ref(&stored));
        if let Ok(document) = serde_json::from_slice::<Value>(input)
            && let Some(expected) = expected_rows(&index.definition.fields[0], &document)
        {
            let mut terms = stored.rows.iter().filter(|row| !row.starts_with(SKIPPED_PREFIX));
            assert!(terms.all(|row| expected.contains(row)));
            assert!(stored.is_skipped || stored.rows.len() == expected.len());
        }
        assert!(stored.rows.iter().all(|row| index.split_row(row).is_some_and(|(_, found)| found == key)));
        let input = Bytes::copy_from_slice(input);
        let _ =
            (index.split_row(&input), index.range(&Query { after: Some(input), ..Query::new(name.clone()) }));
    }
}

/// Returns the rows without any limit, or `None` if they depend on the notation of a number, which parsing has lost.
fn expected_rows(field: &Field, document: &Value) -> Option<BTreeSet<Bytes>> {
    let mut rows = BTreeSet::new();
    let mut pending = vec![(String::new(), document)];
    while let Some((path, value)) = pending.pop() {
        match value {
            Value::Array(elements) => pending.extend(elements.iter().map(|element| (path.clone(), element))),
            Value::Object(members) => {
                pending.extend(members.iter().map(|(name, value)| (format!("{path}.{name}"), value)));
            }
            _ if value.is_null() || path.strip_prefix('.') != Some(&field.name) => {}
            _ if value.is_f64() && field.field_type == FieldType::String => return None,
            _ => {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let term = field.field_type.encode(text.as_bytes());
                rows.extend(term.map(|term| Bytes::from([&term[..], b"k"].concat())));
            }
        }
    }
    Some(rows)
}

#[cfg(test)]
mod tests {
    /// Runs the saved fuzzing corpus as a regression test.
    #[test]
    fn fuzz_corpus_does_not_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/index");
        for entry in std::fs::read_dir(corpus).expect("read corpus directory") {
            super::values(
                &std::fs::read(entry.expect("read directory entry").path()).expect("read corpus file"),
            );
        }
    }
}
