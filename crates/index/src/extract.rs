//! Derives the index rows of a key from its stored or its visible value.
//!
//! A merged value can match although no replica's own value does. Suppose that one replica has the concurrent values `x` and
//! `y` and shows `y`, and that another has a delete that observed only `y`. Their merge shows `x`. A replica therefore indexes
//! every value that it stores, including hidden and expired ones. A merge only selects among stored values, except that it adds
//! counts and combines the fields of a hash.
//!
//! The rows depend on neither the time nor the bucket's properties, which can change without a write.

use bytes::Bytes;
use gramme_base::planted;
use gramme_object::{
    ConflictResolution, Content, Key, Object, Projection, TimeBounds, ValueView, VisibleObject,
};
use serde_json::value::RawValue;

use crate::json::{self, Members};
use crate::{Definition, Field, FieldType, Index, Term};

/// The maximum number of elements of an array that are indexed.
pub const MAX_ARRAY_TERMS: usize = 100;
/// The maximum size of the rows of one JSON value in one index. Each row repeats the key and the second field, so a small array
/// could otherwise have rows of hundreds of times its size.
const MAX_VALUE_ROW_BYTES: usize = 16 << 10;

/// The rows of one key in one index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRows {
    /// The distinct rows, in ascending order.
    pub rows: Vec<Bytes>,
    /// Whether a value was not indexed completely: it is not a JSON object, a field has the wrong type or too many elements,
    /// or the second field is missing.
    pub is_skipped: bool,
}

/// Returns the rows that a replica stores for `object`, for each of the `definitions`.
///
/// Parses each JSON value once. Takes O(log n) time per version and field for a hash with n fields.
#[must_use]
pub fn stored_rows(definitions: &[&Definition], key: &Key, object: &Object) -> Vec<KeyRows> {
    if planted!(IndexVisibleOnly) {
        let visible = object.clone().visible(ConflictResolution::for_key(key, false), TimeBounds::exact(0));
        let visible = visible.unwrap_or_default();
        return definitions.iter().map(|definition| visible_rows(definition, key, &visible)).collect();
    }
    derive_rows(definitions, key, || object.stored_strings(), |name| object.stored_field(name))
}

fn visible_rows(definition: &Definition, key: &Key, visible: &VisibleObject) -> KeyRows {
    let (mut strings, mut hashes) = (Vec::new(), Vec::new());
    for content in visible.contents() {
        match content.view() {
            ValueView::String(string) => strings.push(string),
            ValueView::Hash(hash) => hashes.push(hash),
            ValueView::Set(_) | ValueView::SortedSet(_) => {}
        }
    }
    let field = |name: &[u8]| hashes.iter().filter_map(|hash| hash.get(name)).collect();
    derive_rows(&[definition], key, || strings, field).remove(0)
}

/// Returns the rows of a key for each of the `definitions`, given the key's strings and the values of each hash field.
fn derive_rows(
    definitions: &[&Definition],
    key: &Key,
    strings: impl FnOnce() -> Vec<Content>,
    hash_field: impl Fn(&[u8]) -> Vec<Bytes>,
) -> Vec<KeyRows> {
    let mut builders: Vec<_> =
        definitions.iter().map(|definition| RowBuilder::new(definition, key)).collect();
    let fields = builders.iter().flatten().flat_map(|builder| builder.fields);
    let names: Vec<&str> = fields.map(|field| json::member_name(&field.name)).collect();
    for string in (!names.is_empty()).then(strings).into_iter().flatten() {
        let members = Members::parse(string.as_body(), &names);
        builders.iter_mut().flatten().for_each(|builder| builder.add_json(members.as_ref()));
    }
    if key.is_crdt() {
        builders.iter_mut().flatten().for_each(|builder| builder.add_hash(&hash_field));
    }
    builders.into_iter().map(|builder| builder.map(RowBuilder::finish).unwrap_or_default()).collect()
}

/// Collects the rows of one key in one index.
struct RowBuilder<'a> {
    fields: &'a [Field],
    /// The parts of the key's name that precede and follow the term in a row.
    name: (&'a [u8], &'a [u8]),
    rows: KeyRows,
}

impl<'a> RowBuilder<'a> {
    /// Returns `None` if the index does not cover `key`.
    fn new(definition: &'a Definition, key: &'a Key) -> Option<Self> {
        let group_bytes = if definition.is_per_group { key.group()?.len() + 1 } else { 0 };
        key.key().starts_with(definition.prefix.as_bytes()).then(|| Self {
            fields: &definition.fields,
            name: key.key().split_at(group_bytes),
            rows: KeyRows::default(),
        })
    }

    /// Adds the terms of a string, given its members if it is a JSON object.
    fn add_json(&mut self, members: Option<&Members<'_>>) {
        let Some(members) = members else { return self.rows.is_skipped = true };
        let mut is_cut = false;
        let rows = self.combine(|position, field| {
            let Some(value) = members.find(&field.name) else { return Vec::new() };
            let mut values = match position {
                0 => json::elements(value, MAX_ARRAY_TERMS + 1).unwrap_or_else(|| vec![value]),
                _ => vec![value],
            };
            is_cut |= values.len() > MAX_ARRAY_TERMS;
            values.truncate(MAX_ARRAY_TERMS);
            values.into_iter().map(|value| encode_json(field.field_type, value)).collect()
        });
        let mut bytes = 0;
        for row in rows {
            bytes += row.len() + self.name.1.len();
            if bytes > MAX_VALUE_ROW_BYTES {
                return self.rows.is_skipped = true;
            }
            self.push(&row);
        }
        self.rows.is_skipped |= is_cut;
    }

    fn add_hash(&mut self, values_of: impl Fn(&[u8]) -> Vec<Bytes>) {
        let rows = self.combine(|_, field| {
            values_of(field.name.as_bytes()).iter().map(|value| field.field_type.encode(value)).collect()
        });
        rows.iter().for_each(|row| self.push(row));
    }

    /// Returns the start of a row for each combination of the fields' encoded values. A value of the wrong type is `None`.
    fn combine(&mut self, mut values_of: impl FnMut(usize, &Field) -> Vec<Option<Vec<u8>>>) -> Vec<Vec<u8>> {
        let mut rows = vec![self.name.0.to_vec()];
        for (position, field) in self.fields.iter().enumerate() {
            let values = values_of(position, field);
            self.rows.is_skipped |= values.contains(&None) || position > 0 && values.is_empty();
            let extend = |row: &Vec<u8>| -> Vec<_> {
                values.iter().flatten().map(|value| [&row[..], value].concat()).collect()
            };
            rows = rows.iter().flat_map(extend).collect();
            if rows.is_empty() {
                break;
            }
        }
        rows
    }

    fn push(&mut self, start: &[u8]) {
        self.rows.rows.push([start, self.name.1].concat().into());
    }

    fn finish(mut self) -> KeyRows {
        self.rows.rows.sort_unstable();
        self.rows.rows.dedup();
        self.rows
    }
}

fn encode_json(field_type: FieldType, value: &RawValue) -> Option<Vec<u8>> {
    match field_type {
        FieldType::String => field_type.encode(json::string(value)?.as_bytes()),
        FieldType::Number => field_type.encode(value.get().as_bytes()),
    }
}

impl Index {
    /// Returns the rows for the value that a reader of `key` sees, in ascending order. Only these rows are results of a query.
    #[must_use]
    pub fn visible_rows(&self, key: &Key, visible: &VisibleObject) -> Vec<Bytes> {
        visible_rows(&self.definition, key, visible).rows
    }

    /// Returns the part of a hash that [`Self::visible_rows`] needs.
    #[must_use]
    pub fn projection(&self) -> Projection {
        let names = self.definition.fields.iter().map(|field| Bytes::from(field.name.clone())).collect();
        Projection { names, needs_length: false }
    }

    /// Returns the term and the key of one of this index's rows, or `None` if the row is malformed.
    #[must_use]
    pub fn split_row(&self, row: &Bytes) -> Option<(Term, Key)> {
        let mut rest = row.clone();
        let group = match self.definition.is_per_group {
            true => rest.split_to(row.iter().position(|byte| *byte == b'/')? + 1),
            false => Bytes::new(),
        };
        let term = Term::split_from(&mut rest, self.definition.fields.len())?;
        Some((term, self.name.key(&[group, rest].concat()).ok()?))
    }
}
