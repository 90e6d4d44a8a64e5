//! Entry points for the fuzz target `fuzz/targets/index.rs`. Not part of the crate's API.

use bytes::Bytes;
use gramme_object::gramme_vclock::{Actor, Context, Dot};
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use serde_json::Value;

use crate::{Definition, Field, FieldType, Index, IndexName, MAX_ARRAY_TERMS, Query, stored_rows};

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
    let definitions: Vec<_> = fields
        .concat()
        .into_iter()
        .map(|field| Definition { fields: vec![field], ..Definition::default() })
        .collect();
    let together = stored_rows(&definitions.iter().collect::<Vec<_>>(), &key, &object);
    for (definition, stored) in definitions.into_iter().zip(together) {
        assert_eq!(stored_rows(&[&definition], &key, &object), std::slice::from_ref(&stored));
        // The rows of a larger input may be cut.
        if let Some(document) = serde_json::from_slice::<Value>(input).ok().filter(|_| input.len() < 4_096) {
            assert_eq!(stored.rows, expected_rows(&definition.fields[0], &document));
        }
        let name = IndexName::new("default", "b", "i").expect("a valid name");
        let index = Index { name: name.clone(), id: 0, definition };
        assert!(stored.rows.iter().all(|row| index.split_row(row).is_some_and(|(_, found)| found == key)));
        let input = Bytes::copy_from_slice(input);
        let _ = (index.split_row(&input), index.range(&Query { after: Some(input), ..Query::new(name) }));
    }
}

fn expected_rows(field: &Field, document: &Value) -> Vec<Bytes> {
    let value = field.name.split('.').try_fold(document, |value, name| value.as_object()?.get(name));
    let values =
        value.map_or(&[][..], |value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    let text = |value: &Value| match (field.field_type, value) {
        (FieldType::String, Value::String(string)) => Some(string.clone()),
        (FieldType::String, Value::Bool(_)) | (FieldType::Number, Value::Number(_)) => {
            Some(value.to_string())
        }
        _ => None,
    };
    let terms = values
        .iter()
        .take(MAX_ARRAY_TERMS)
        .filter_map(|value| field.field_type.encode(text(value)?.as_bytes()));
    let rows: std::collections::BTreeSet<_> =
        terms.map(|term| Bytes::from([&term[..], b"k"].concat())).collect();
    rows.into_iter().collect()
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
