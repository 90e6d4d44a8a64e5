//! Queries, and their translation to ranges of rows.
//!
//! A cursor is the index's ID and the last row that a page has decided. It is clamped to the range of the query that uses it,
//! so it needs neither a signature nor state on a node.

use bytes::Bytes;
use gramme_base::planted;
use gramme_object::limits;

use crate::extract::SKIPPED_PREFIX;
use crate::term::{NULL_TAG, encode_string_prefix};
use crate::{Field, FieldType, Index, IndexName, MAX_STRING_BYTES};

/// The number of items per page, unless a query sets another limit.
pub const DEFAULT_LIMIT: u32 = 100;
/// The maximum number of items per page.
pub const MAX_LIMIT: u32 = 1_000;
const DEFAULT_TIMEOUT_MS: u32 = 5_000;
/// The length of a row with two strings of zero bytes and the longest key name, and its bucket type.
const MAX_ROW_BYTES: usize = 2 * (3 + 2 * MAX_STRING_BYTES) + limits::MAX_NAME_BYTES + 1;

/// A request for one page of the items of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    pub index: IndexName,
    /// The conditions that a term must meet.
    pub conditions: Vec<Condition>,
    /// The key group. It is required for an index per group, and not allowed for any other.
    pub group: Option<Bytes>,
    /// Whether to list the keys that are not indexed completely, with empty terms. It excludes conditions and a group.
    pub lists_skipped: bool,
    /// Whether items are returned in descending order.
    pub is_reversed: bool,
    /// Whether items include their values.
    pub with_values: bool,
    /// The maximum number of items, from 1 to [`MAX_LIMIT`].
    pub limit: u32,
    /// The cursor of the previous page.
    pub after: Option<Bytes>,
    pub timeout_ms: u32,
}

/// A condition on a field. An operand is a string, or a number in the syntax of JSON.
///
/// The first `Equal` applies to the first field, and the second to the second. All other conditions apply to the first field
/// without an `Equal`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    Equal(Bytes),
    Above(Bytes),
    AtLeast(Bytes),
    Below(Bytes),
    AtMost(Bytes),
    StartsWith(Bytes),
}

/// The rows from `from` (inclusive) to `to` (exclusive). It is empty unless `from` is less than `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRange {
    pub from: Bytes,
    pub to: Bytes,
}

gramme_base::structs! {
    Query {
        index: IndexName,
        conditions: Vec<Condition>,
        group: Option<Bytes>,
        lists_skipped: bool,
        is_reversed: bool,
        with_values: bool,
        limit: u32,
        after: Option<Bytes>,
        timeout_ms: u32;
    }
    RowRange { from: Bytes, to: Bytes }
}
gramme_base::enums! {
    Condition {
        Equal(operand) = 1,
        Above(operand) = 2,
        AtLeast(operand) = 3,
        Below(operand) = 4,
        AtMost(operand) = 5,
        StartsWith(operand) = 6,
    }
}

/// Error returned if a query does not fit its index.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("the limit must be from 1 to {MAX_LIMIT} items")]
    Limit,
    #[error("the index is per group, so the query must name a key group")]
    MissingGroup,
    #[error("the index is not per group, so the query must not name a key group")]
    UnexpectedGroup,
    #[error("the name of a key group must be 1 to {} bytes long, without a /", limits::MAX_NAME_BYTES - 1)]
    Group,
    #[error(
        "each field of the index already has an `eq` condition, so no field remains for another; the fields are {0}"
    )]
    TooManyConditions(String),
    #[error("the field '{0}' is a number, so it can only be compared with a number such as 12, -0.5 or 1e6")]
    NotNumber(String),
    #[error("the field '{0}' is a number, but `starts_with` requires a string")]
    NotString(String),
    #[error("a query for the skipped keys can have neither conditions nor a key group")]
    SkippedWithConditions,
    #[error("the cursor belongs to another index, or to one that was dropped")]
    StaleCursor,
}

impl Query {
    /// Creates a query for the first items of an index, in ascending order and without values.
    #[must_use]
    pub const fn new(index: IndexName) -> Self {
        Self {
            index,
            conditions: Vec::new(),
            group: None,
            lists_skipped: false,
            is_reversed: false,
            with_values: false,
            limit: DEFAULT_LIMIT,
            after: None,
            timeout_ms: DEFAULT_TIMEOUT_MS,
        }
    }
}

impl Condition {
    /// Returns the value with which the field is compared.
    #[must_use]
    pub const fn operand(&self) -> &Bytes {
        let (Self::Equal(operand)
        | Self::Above(operand)
        | Self::AtLeast(operand)
        | Self::Below(operand)
        | Self::AtMost(operand)
        | Self::StartsWith(operand)) = self;
        operand
    }

    /// Returns `true` if a term may be too short to decide the condition.
    fn needs_whole_string(&self, field: &Field) -> bool {
        field.field_type == FieldType::String && self.operand().len() >= MAX_STRING_BYTES
    }

    fn accepts_string(&self, string: &[u8]) -> bool {
        let order = string.cmp(self.operand());
        match self {
            Self::Equal(_) => order.is_eq(),
            Self::Above(_) => order.is_gt(),
            Self::AtLeast(_) => order.is_ge(),
            Self::Below(_) => order.is_lt(),
            Self::AtMost(_) => order.is_le(),
            Self::StartsWith(prefix) => string.starts_with(prefix),
        }
    }

    const fn is_equality(&self) -> bool {
        matches!(self, Self::Equal(_))
    }

    fn encode_operand(&self, Field { name, field_type }: &Field) -> Result<Vec<u8>, QueryError> {
        match (self, field_type) {
            (Self::StartsWith(prefix), FieldType::String) => Ok(encode_string_prefix(prefix)),
            (Self::StartsWith(_), FieldType::Number) => Err(QueryError::NotString(name.clone())),
            _ => field_type.encode(self.operand()).ok_or_else(|| QueryError::NotNumber(name.clone())),
        }
    }
}

/// Returns `false` if `text`, a value of the `field` at `position`, fails a condition that its term cannot decide.
pub(crate) fn meets_long_conditions(
    conditions: &[Condition],
    position: usize,
    field: &Field,
    text: &[u8],
) -> bool {
    let accepts =
        |condition: &Condition| !condition.needs_whole_string(field) || condition.accepts_string(text);
    let equalities = || conditions.iter().filter(|condition| condition.is_equality());
    if equalities().count() == position {
        conditions.iter().filter(|condition| !condition.is_equality()).all(accepts)
    } else {
        equalities().nth(position).is_none_or(accepts)
    }
}

impl RowRange {
    /// Returns the rows that start with `prefix`, which must contain a tag.
    fn with_prefix(prefix: Vec<u8>) -> Self {
        let mut to = prefix.clone();
        while to.pop_if(|byte| *byte == u8::MAX).is_some() {}
        if let Some(byte) = to.last_mut() {
            *byte += 1;
        }
        Self { from: prefix.into(), to: to.into() }
    }

    /// Returns `true` if the range includes `row`.
    #[must_use]
    pub fn contains(&self, row: &[u8]) -> bool {
        &self.from[..] <= row && row < &self.to[..]
    }

    /// Returns `true` if the range includes no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// Removes `row`, and the rows that precede it in the given direction.
    pub fn skip_through(&mut self, row: &[u8], is_reversed: bool) {
        match is_reversed {
            true => self.lower_end(Bytes::copy_from_slice(row)),
            false => self.raise_start([row, &[0]].concat().into()),
        }
    }

    fn raise_start(&mut self, from: Bytes) {
        self.from = from.max(std::mem::take(&mut self.from));
    }

    fn lower_end(&mut self, to: Bytes) {
        self.to = to.min(std::mem::take(&mut self.to));
    }
}

impl Index {
    /// Returns the rows that can match `query` and follow its cursor.
    ///
    /// # Errors
    /// Returns [`QueryError`] if the query does not fit the definition, or the cursor is not from this index.
    pub fn range(&self, query: &Query) -> Result<RowRange, QueryError> {
        if !(1..=MAX_LIMIT).contains(&query.limit) {
            return Err(QueryError::Limit);
        }
        let mut range = if !query.lists_skipped {
            self.matching_rows(self.group_prefix(query)?, &query.conditions)?
        } else if query.conditions.is_empty() && query.group.is_none() {
            RowRange::with_prefix(SKIPPED_PREFIX.to_vec())
        } else {
            return Err(QueryError::SkippedWithConditions);
        };
        if let Some(cursor) = &query.after {
            let row = cursor.strip_prefix(&self.id.to_be_bytes()).filter(|row| row.len() <= MAX_ROW_BYTES);
            range.skip_through(row.ok_or(QueryError::StaleCursor)?, query.is_reversed);
        }
        Ok(range)
    }

    /// Returns the cursor of a page that has decided all rows up to and including `row`.
    #[must_use]
    pub fn cursor(&self, row: &Bytes) -> Bytes {
        if planted!(IndexCursorWithoutKey)
            && let Some((_, key)) = self.split_row(row).filter(|_| !self.definition.is_per_group)
        {
            return [&self.id.to_be_bytes(), &row[..row.len() - key.key().len()], &[u8::MAX]].concat().into();
        }
        [&self.id.to_be_bytes()[..], row].concat().into()
    }

    /// Returns the bytes that precede the term in the rows of the query's key group.
    fn group_prefix(&self, query: &Query) -> Result<Vec<u8>, QueryError> {
        match (&query.group, self.definition.is_per_group) {
            (None, false) => Ok(Vec::new()),
            (None, true) => Err(QueryError::MissingGroup),
            (Some(_), false) => Err(QueryError::UnexpectedGroup),
            (Some(group), true)
                if (1..limits::MAX_NAME_BYTES).contains(&group.len()) && !group.contains(&b'/') =>
            {
                Ok([group, &b"/"[..]].concat())
            }
            (Some(_), true) => Err(QueryError::Group),
        }
    }

    fn matching_rows(&self, mut prefix: Vec<u8>, conditions: &[Condition]) -> Result<RowRange, QueryError> {
        let too_many = || {
            let names: Vec<_> =
                self.definition.fields.iter().map(|field| format!("'{}'", field.name)).collect();
            QueryError::TooManyConditions(names.join(" and "))
        };
        let (equalities, bounds): (Vec<_>, Vec<_>) =
            conditions.iter().partition(|condition| condition.is_equality());
        let mut fields = self.definition.fields.iter();
        for equality in equalities {
            prefix.extend(equality.encode_operand(fields.next().ok_or_else(too_many)?)?);
        }
        let Some(field) = fields.next() else {
            return if bounds.is_empty() { Ok(RowRange::with_prefix(prefix)) } else { Err(too_many()) };
        };
        let mut range = RowRange::with_prefix([&prefix[..], &[field.field_type.tag()]].concat());
        if bounds.is_empty() {
            range.from = [&prefix[..], &[NULL_TAG]].concat().into();
        }
        for bound in bounds {
            let RowRange { from, to } =
                RowRange::with_prefix([&prefix[..], &bound.encode_operand(field)?].concat());
            match bound {
                Condition::Above(_) if !bound.needs_whole_string(field) => range.raise_start(to),
                Condition::Below(_) if !bound.needs_whole_string(field) => range.lower_end(from),
                Condition::Above(_) | Condition::AtLeast(_) => range.raise_start(from),
                Condition::Below(_) | Condition::AtMost(_) => range.lower_end(to),
                Condition::Equal(_) | Condition::StartsWith(_) => {
                    range.raise_start(from);
                    range.lower_end(to);
                }
            }
        }
        Ok(range)
    }
}
