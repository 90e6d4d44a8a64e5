//! Generated JSON documents, and the indexes on them.
//!
//! The documents contain no spaces, which `RawClient` would split at. Their fractions are exact in binary, so that SQLite
//! and Gramme print the same digits.

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::bench::dataset;

/// The length of the text that pads a document to about 500 bytes.
const NOTES_BYTES: usize = 370;
pub(super) const MAX_TOTAL: i32 = 1_000;
/// The share of the fields of an irregular document that are replaced by one of [`IRREGULAR_VALUES`].
const IRREGULAR_SHARE: f64 = 0.02;
const IRREGULAR_VALUES: [&str; 9] = [
    "",
    "null",
    "true",
    "false",
    "17",
    r#""17""#,
    r#""""#,
    r#"{"a":"b"}"#,
    r#"["tag1",7,[true,"true",null,"8"],"tag1"]"#,
];
/// The length to which a string is cut in a term.
pub(super) const TERM_BYTES: usize = 256;

pub(super) struct Index {
    pub(super) name: &'static str,
    pub(super) fields: &'static [Field],
    /// The table of `schema.sql` that has the fields' columns.
    pub(super) table: &'static str,
}

pub(super) struct Field {
    pub(super) path: &'static str,
    pub(super) column: &'static str,
    pub(super) is_number: bool,
    /// Returns the JSON text of a value that is likely to be indexed, given a stored document.
    pub(super) sample: fn(Document) -> String,
}

const EMAIL: Field = Field { path: "email", column: "email", is_number: false, sample: |from| from.email };
const STATUS: Field =
    Field { path: "status", column: "status", is_number: false, sample: |from| from.status };
const TOTAL: Field =
    Field { path: "price.total", column: "total", is_number: true, sample: |from| from.total };
const SCORE: Field = Field { path: "score", column: "score", is_number: true, sample: |from| from.score };
const TAG: Field = Field { path: "tags", column: "tag", is_number: false, sample: |_| tag(&mut rand::rng()) };

pub(super) const BY_EMAIL: Index = Index { name: "by-email", fields: &[EMAIL], table: "emails" };
pub(super) const BY_STATUS: Index = Index { name: "by-status", fields: &[STATUS, TOTAL], table: "statuses" };
pub(super) const BY_SCORE: Index = Index { name: "by-score", fields: &[SCORE], table: "scores" };
const BY_TAG: Index = Index { name: "by-tag", fields: &[TAG], table: "tags" };
pub(super) static INDEXES: [Index; 4] = [BY_EMAIL, BY_TAG, BY_STATUS, BY_SCORE];

/// The JSON text of each field of a document. The text of a missing field is empty.
pub(super) struct Document {
    pub(super) email: String,
    pub(super) status: String,
    pub(super) total: String,
    /// The total of a second price. If there is one, `price` is an array of objects.
    pub(super) second_total: Option<String>,
    pub(super) score: String,
    pub(super) tags: String,
    /// A field that is not indexed.
    pub(super) notes: String,
}

impl Document {
    /// Generates a document whose indexed fields depend only on the arguments. Its email address is unique.
    pub(super) fn new(number: usize, version: u32) -> Self {
        Self::generate(number, version, &mut seeded(number, version))
    }

    /// Generates a document like [`Self::new`], except that a field may be missing, have another type, be a long
    /// string, or be in an array of objects.
    pub(super) fn irregular(number: usize, version: u32) -> Self {
        let rng = &mut seeded(number, version);
        let mut document = Self::generate(number, version, rng);
        let Self { email, status, total, second_total, score, tags, .. } = &mut document;
        if rng.random_bool(IRREGULAR_SHARE) {
            *second_total = Some(pick(rng, &IRREGULAR_VALUES).to_owned());
        }
        for field in [email, status, total, score, tags] {
            if rng.random_bool(IRREGULAR_SHARE) {
                *field = pick(rng, &IRREGULAR_VALUES).to_owned();
            } else if rng.random_bool(IRREGULAR_SHARE / 10.0) {
                *field = format!(r#""{}""#, long_string(rng));
            }
        }
        document
    }

    fn generate(number: usize, version: u32, rng: &mut SmallRng) -> Self {
        let name = pick(rng, &["ann", "Ann", "anna", "bob", "rené", "renata", "Émile", "zoe"]);
        let tags: Vec<String> = (0..rng.random_range(0..4)).map(|_| tag(rng)).collect();
        Self {
            email: format!(r#""{name}{number}+{version}@example.com""#),
            status: format!(r#""{}""#, pick(rng, &["open", "opened", "paid", "pending", "shipped"])),
            total: (f64::from(rng.random_range(0..4 * MAX_TOTAL)) / 4.0).to_string(),
            second_total: None,
            score: score(rng),
            tags: format!("[{}]", tags.join(",")),
            notes: notes(number),
        }
    }

    pub(super) fn to_json(&self) -> String {
        let Self { email, status, total, second_total, score, tags, notes } = self;
        let mut price = object(&[("total", total)]);
        if let Some(total) = second_total {
            price = format!("[{price},{}]", object(&[("total", total)]));
        }
        object(&[
            ("email", email),
            ("status", status),
            ("notes", notes),
            ("price", &price),
            ("score", score),
            ("tags", tags),
        ])
    }
}

/// Returns a JSON string that is the same for every call with `number` in this process.
pub(super) fn notes(number: usize) -> String {
    format!(r#""{}""#, &dataset::value(number)[..NOTES_BYTES])
}

/// Returns one of a few strings that differ shortly before or after the end of their terms.
pub(super) fn long_string(rng: &mut impl Rng) -> String {
    format!("{}{}", "p".repeat(TERM_BYTES - 2 + rng.random_range(0..4)), pick(rng, &["", "a", "ab", "z"]))
}

pub(super) fn pick(rng: &mut impl Rng, choices: &[&'static str]) -> &'static str {
    choices[rng.random_range(0..choices.len())]
}

fn seeded(number: usize, version: u32) -> SmallRng {
    SmallRng::seed_from_u64((u64::from(version) << 32) ^ number as u64)
}

fn object(members: &[(&str, &String)]) -> String {
    let present = members.iter().filter(|(_, value)| !value.is_empty());
    let members: Vec<String> = present.map(|(name, value)| format!(r#""{name}":{value}"#)).collect();
    format!("{{{}}}", members.join(","))
}

fn tag(rng: &mut impl Rng) -> String {
    format!(r#""tag{}""#, rng.random_range(0..200))
}

/// Returns a number in one of several notations. Many of the large integers have the same nearest `f64`.
fn score(rng: &mut SmallRng) -> String {
    let sign = pick(rng, &["", "-"]);
    let small = rng.random_range(0..2_000_i64);
    match rng.random_range(0..7) {
        0 => format!("{sign}{small}"),
        1 => format!("{sign}{small}.0"),
        2 => format!("{sign}{small}e2"),
        3 => format!("{sign}{}", small as f64 / 8.0),
        4 => format!("{sign}{}", (1_i64 << 53) + small),
        5 => format!("{sign}{}.0", (1_i64 << 53) + 2 * small),
        _ => format!("{sign}{}", i64::MAX - small),
    }
}
