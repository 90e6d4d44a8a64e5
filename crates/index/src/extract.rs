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
    ConflictResolution, Content, Key, Object, Projection, STRICT_TYPE, TimeBounds, ValueView, VisibleObject,
};

use crate::json::{Document, Match};
use crate::query::meets_long_conditions;
use crate::term::NULL_TAG;
use crate::{Condition, Field, Index, Term};

/// The maximum number of terms of one JSON value in one index.
pub const MAX_VALUE_TERMS: usize = 100;
/// The maximum size of the rows of one JSON value in one index. Each row repeats the key and the second field, so a small array
/// could otherwise have rows of hundreds of times its size.
const MAX_VALUE_ROW_BYTES: usize = 16 << 10;
/// The start of the row of a key that is not indexed completely. Other rows start with a tag, or with a group and a tag.
pub(crate) const SKIPPED_PREFIX: &[u8] = b"/?";

/// The rows of one key in one index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRows {
    /// The distinct rows, in ascending order.
    pub rows: Vec<Bytes>,
    /// Whether a value was not indexed completely: it is not a JSON object or array, or a field has the wrong type or too many
    /// values. One of the rows then has no term.
    pub is_skipped: bool,
}

/// Returns the rows that a replica stores for `object`, for each of the `indexes`.
///
/// Parses each JSON value once. Takes O(log n) time per version and field for a hash with n fields.
#[must_use]
pub fn stored_rows(indexes: &[&Index], key: &Key, object: &Object) -> Vec<KeyRows> {
    if planted!(IndexVisibleOnly) {
        let visible = object.clone().visible(ConflictResolution::for_key(key, false), TimeBounds::exact(0));
        return derive_rows(indexes, &[], key, &Values::Visible(&visible.unwrap_or_default()));
    }
    derive_rows(indexes, &[], key, &Values::Stored(object))
}

/// The values from which the rows of a key are derived.
enum Values<'a> {
    Stored(&'a Object),
    Visible(&'a VisibleObject),
}

impl Values<'_> {
    fn strings(&self) -> Vec<Content> {
        let string = |view: ValueView| match view {
            ValueView::String(string) => Some(string),
            _ => None,
        };
        match self {
            Self::Stored(object) => object.stored_strings(),
            Self::Visible(visible) => visible.views().filter_map(string).collect(),
        }
    }

    fn hash_field(&self, field: &Field) -> Vec<Bytes> {
        let value = |view: ValueView| match view {
            ValueView::Hash(hash) => hash.get(field.name.as_bytes()),
            _ => None,
        };
        match self {
            Self::Stored(object) => object.stored_field(field.name.as_bytes()),
            Self::Visible(visible) => visible.views().filter_map(value).collect(),
        }
    }

    /// Returns `true` if a reader can see `first` while all values of `second` are removed or expired.
    fn can_hide_second(&self, first: &Field, second: &Field) -> bool {
        match self {
            Self::Stored(object) => object.has_field_without(first.name.as_bytes(), second.name.as_bytes()),
            Self::Visible(_) => false,
        }
    }
}

/// Returns the rows of a key for each of the `indexes`, without the long strings that fail one of the `conditions`.
fn derive_rows(indexes: &[&Index], conditions: &[Condition], key: &Key, values: &Values<'_>) -> Vec<KeyRows> {
    let mut builders: Vec<_> = indexes.iter().map(|index| RowBuilder::new(index, conditions, key)).collect();
    let fields = builders.iter().flatten().flat_map(|builder| builder.fields);
    let paths: Vec<&str> = fields.map(|field| field.name.as_str()).collect();
    let strings = if paths.is_empty() { Vec::new() } else { values.strings() };
    for string in &strings {
        let unmarked = string.as_body().strip_prefix("\u{feff}".as_bytes());
        let document = Document::parse(unmarked.unwrap_or(string.as_body()), &paths);
        for builder in builders.iter_mut().flatten() {
            match &document {
                Some(document) if unmarked.is_none() || builder.accepts_byte_order_mark => {
                    builder.add_json(document);
                }
                Some(_) | None => builder.rows.is_skipped = true,
            }
        }
    }
    if key.is_crdt() {
        for builder in builders.iter_mut().flatten() {
            builder.add_hash(values);
        }
    }
    builders.into_iter().map(|builder| builder.map(RowBuilder::finish).unwrap_or_default()).collect()
}

/// Collects the rows of one key in one index.
struct RowBuilder<'a> {
    fields: &'a [Field],
    accepts_byte_order_mark: bool,
    conditions: &'a [Condition],
    /// The part of the key's name that precedes the term in a row.
    group: &'a [u8],
    /// The part that follows the term.
    name: &'a [u8],
    /// In a Redis database, 1 for a strict key and 0 for any other. Both can exist under one name.
    type_byte: Option<u8>,
    rows: KeyRows,
}

/// A value in a JSON document that has the type of its field.
struct JsonValue<'a> {
    found: Match<'a>,
    encoded: Vec<u8>,
}

impl<'a> RowBuilder<'a> {
    /// Returns `None` if the index does not cover `key`.
    fn new(index: &'a Index, conditions: &'a [Condition], key: &'a Key) -> Option<Self> {
        let definition = &index.definition;
        let group_bytes = if definition.is_per_group { key.group()?.len() + 1 } else { 0 };
        let (group, name) = key.key().split_at(group_bytes);
        key.key().starts_with(definition.prefix.as_bytes()).then(|| Self {
            fields: &definition.fields,
            accepts_byte_order_mark: definition.accepts_byte_order_mark,
            conditions,
            group,
            name,
            type_byte: index.name.is_database().then(|| key.is_strict().into()),
            rows: KeyRows::default(),
        })
    }

    fn add_json(&mut self, document: &Document<'a>) {
        let firsts = self.json_values(document, 0);
        let has_second = self.fields.len() > 1 && !firsts.is_empty();
        let seconds = if has_second { self.json_values(document, 1) } else { Vec::new() };
        let mut count = 0;
        let mut bytes = 0;
        for first in &firsts {
            let related = seconds.iter().filter(|second| second.found.belongs_with(&first.found));
            let mut ends: Vec<&[u8]> = related.map(|second| &second.encoded[..]).collect();
            if ends.is_empty() {
                ends.push(if has_second { &[NULL_TAG] } else { &[] });
            }
            for end in ends {
                let row = self.row(&first.encoded, end);
                count += 1;
                bytes += row.len();
                if count > MAX_VALUE_TERMS || bytes > MAX_VALUE_ROW_BYTES {
                    self.rows.is_skipped = true;
                    return;
                }
                self.rows.rows.push(row);
            }
        }
    }

    fn json_values(&mut self, document: &Document<'a>, position: usize) -> Vec<JsonValue<'a>> {
        let matches = document.find(&self.fields[position].name);
        self.rows.is_skipped |= matches.is_cut;
        let mut values = Vec::new();
        for found in matches.values {
            let Some(text) = found.text() else {
                self.rows.is_skipped = true;
                continue;
            };
            if let Some(encoded) = self.encode(position, text.as_bytes()) {
                values.push(JsonValue { found, encoded });
            }
        }
        values
    }

    fn add_hash(&mut self, values: &Values<'_>) {
        let Some(first) = self.fields.first() else { return };
        let firsts: Vec<_> =
            values.hash_field(first).iter().filter_map(|text| self.encode(0, text)).collect();
        if firsts.is_empty() {
            return;
        }
        let mut ends = Vec::new();
        if let Some(second) = self.fields.get(1) {
            for text in values.hash_field(second) {
                ends.push(self.encode(1, &text).unwrap_or_else(|| vec![NULL_TAG]));
            }
            if ends.is_empty() || values.can_hide_second(first, second) {
                ends.push(vec![NULL_TAG]);
            }
        } else {
            ends.push(Vec::new());
        }
        for first in &firsts {
            for end in &ends {
                self.rows.rows.push(self.row(first, end));
            }
        }
    }

    /// Encodes a value of the field at `position`. Returns `None` if it has the wrong type or fails a condition.
    fn encode(&mut self, position: usize, text: &[u8]) -> Option<Vec<u8>> {
        let field = &self.fields[position];
        let encoded = field.field_type.encode(text);
        self.rows.is_skipped |= encoded.is_none();
        encoded.filter(|_| meets_long_conditions(self.conditions, position, field, text))
    }

    /// Returns the row for two encoded values. The second is empty if the index has one field.
    fn row(&self, first: &[u8], second: &[u8]) -> Bytes {
        [self.group, first, second, self.name, self.type_byte.as_slice()].concat().into()
    }

    fn finish(mut self) -> KeyRows {
        if self.rows.is_skipped {
            self.rows
                .rows
                .push([SKIPPED_PREFIX, self.group, self.name, self.type_byte.as_slice()].concat().into());
        }
        self.rows.rows.sort_unstable();
        self.rows.rows.dedup();
        self.rows
    }
}

impl Index {
    /// Returns the rows for the value that a reader of `key` sees, in ascending order. Those that are in the
    /// [range](Self::range) of a query with the `conditions` are its results.
    #[must_use]
    pub fn visible_rows(&self, key: &Key, visible: &VisibleObject, conditions: &[Condition]) -> Vec<Bytes> {
        derive_rows(&[self], conditions, key, &Values::Visible(visible)).remove(0).rows
    }

    /// Returns the part of a hash that [`Self::visible_rows`] needs.
    #[must_use]
    pub fn projection(&self) -> Projection {
        let names = self.definition.fields.iter().map(|field| Bytes::from(field.name.clone())).collect();
        Projection { names, ..Projection::default() }
    }

    /// Returns the term and the key of one of this index's rows, or `None` if the row is malformed.
    #[must_use]
    pub fn split_row(&self, row: &Bytes) -> Option<(Term, Key)> {
        let mut rest = row.clone();
        let is_strict = self.name.is_database() && rest.split_off(row.len().checked_sub(1)?)[0] == 1;
        let bucket_type = if is_strict { STRICT_TYPE } else { &self.name.bucket_type };
        let key = |name: &[u8]| Key::new(bucket_type, &self.name.bucket, name).ok();
        if let Some(name) = rest.strip_prefix(SKIPPED_PREFIX) {
            return Some((Term::default(), key(name)?));
        }
        let group = match self.definition.is_per_group {
            true => rest.split_to(rest.iter().position(|byte| *byte == b'/')? + 1),
            false => Bytes::new(),
        };
        let term = Term::split_from(&mut rest, self.definition.fields.len())?;
        Some((term, key(&[group, rest].concat())?))
    }
}
