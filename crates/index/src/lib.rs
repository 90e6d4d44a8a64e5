#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod definition;
mod extract;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod json;
mod query;
mod term;

pub use definition::{
    Definition, DefinitionError, Field, FieldType, Index, IndexName, MAX_INDEXES, MAX_INDEXES_PER_BUCKET,
    bucket_id,
};
pub use extract::{KeyRows, MAX_VALUE_TERMS, stored_rows};
pub use query::{Condition, DEFAULT_LIMIT, MAX_LIMIT, Query, QueryError, RowRange};
pub use term::{FieldValue, MAX_STRING_BYTES, Term};
