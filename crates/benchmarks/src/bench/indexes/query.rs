//! Random index queries, as URLs and as SQL.

use super::documents::{Document, Field, INDEXES, Index, TERM_BYTES, long_string, pick};
use super::{DATABASE, index_path};

/// The last digits of the keys that no writer changes.
const EVEN_DIGITS: &str = "02468";
const MAX_PAGE_ITEMS: usize = 1_000;

/// The keys whose items are compared.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Keys {
    All,
    Even,
}

pub(super) struct Query {
    index: &'static Index,
    conditions: Vec<Condition>,
    is_reversed: bool,
    keys: Keys,
    /// The number of items after which the comparison ends, or `None` to compare all.
    pub(super) max_items: Option<usize>,
}

struct Condition {
    parameter: &'static str,
    field: &'static Field,
    operand: String,
}

impl Query {
    pub(super) fn complete_scan(index: &'static Index) -> Self {
        Self { index, conditions: Vec::new(), is_reversed: false, keys: Keys::All, max_items: None }
    }

    /// Returns a query whose operands are taken from the first `documents` documents.
    pub(super) fn random(documents: usize, keys: Keys) -> Self {
        let rng = &mut rand::rng();
        let index = &INDEXES[rand::random_range(0..INDEXES.len())];
        let condition = |parameter: &'static str, field: &'static Field| {
            if !field.is_number && rand::random_bool(0.15) {
                return Condition { parameter, field, operand: long_string(&mut rand::rng()) };
            }
            let value = (field.sample)(Document::new(rand::random_range(0..documents), 0));
            let length = if parameter == "starts_with" { rand::random_range(1..10) } else { usize::MAX };
            Condition { parameter, field, operand: value.trim_matches('"').chars().take(length).collect() }
        };
        let equalities = index.fields.iter().take_while(|_| rand::random_bool(0.35));
        let mut conditions: Vec<_> = equalities.map(|field| condition("eq", field)).collect();
        if let Some(field) = index.fields.get(conditions.len()) {
            let prefix = (!field.is_number && rand::random_bool(0.3)).then_some("starts_with");
            let bounds = [pick(rng, &["gt", "gte"]), pick(rng, &["lt", "lte"])];
            let parameters = bounds.into_iter().filter(|_| rand::random_bool(0.4)).chain(prefix);
            conditions.extend(parameters.map(|parameter| condition(parameter, field)));
        }
        let max_items = Some(1_usize << rand::random_range(0..=11_u32));
        Self { index, conditions, is_reversed: rand::random(), keys, max_items }
    }

    /// Ends the range at the term of `item`. In a large index, a random bound is rarely reached within `max_items`.
    pub(super) fn end_at(&mut self, item: &str) {
        let position = self.conditions.iter().filter(|condition| condition.parameter == "eq").count();
        if let Some((field, operand)) = self.index.fields.iter().zip(item.split('|')).nth(position)
            && operand != "null"
        {
            let parameters = if self.is_reversed { ["gt", "gte"] } else { ["lt", "lte"] };
            let parameter = pick(&mut rand::rng(), &parameters);
            self.conditions.push(Condition { parameter, field, operand: operand.to_owned() });
            self.max_items = self.max_items.map(|items| 2 * items);
        }
    }

    pub(super) fn is_compared(&self, key: &str) -> bool {
        self.keys == Keys::All || key.ends_with(|digit: char| EVEN_DIGITS.contains(digit))
    }

    /// Returns a random page size, or the largest one for a complete scan.
    pub(super) fn page_size(&self) -> usize {
        self.max_items.map_or(MAX_PAGE_ITEMS, |items| rand::random_range(1..=items.min(MAX_PAGE_ITEMS)))
    }

    pub(super) fn to_path(&self) -> String {
        let parameter = |condition: &Condition| {
            format!("&{}={}", condition.parameter, percent_encode(&condition.operand))
        };
        let conditions: String = self.conditions.iter().map(parameter).collect();
        format!("{}/keys?reverse={}{conditions}", index_path(DATABASE, self.index), self.is_reversed)
    }

    /// Returns a statement that selects the fields and the key of each item.
    pub(super) fn to_sql(&self) -> String {
        let columns: Vec<String> =
            self.index.fields.iter().map(term_column).chain(["key".to_owned()]).collect();
        let mut filters = vec!["TRUE".to_owned()];
        filters.extend(self.conditions.iter().map(Condition::to_sql));
        filters.extend((self.keys == Keys::Even).then(|| format!("key GLOB '*[{EVEN_DIGITS}]'")));
        let direction = if self.is_reversed { "DESC" } else { "ASC" };
        let order: Vec<String> = columns.iter().map(|column| format!("{column} {direction}")).collect();
        let limit = self.max_items.map(|items| format!(" LIMIT {items}")).unwrap_or_default();
        let columns = columns.join(", ");
        let filters = filters.join(" AND ");
        let order = order.join(", ");
        format!("SELECT DISTINCT {columns} FROM {} WHERE {filters} ORDER BY {order}{limit}", self.index.table)
    }
}

/// Returns the expression by which a field is ordered and printed. Conditions apply to the whole column.
fn term_column(Field { column, is_number, .. }: &Field) -> String {
    if *is_number { (*column).to_owned() } else { format!("substr({column}, 1, {TERM_BYTES})") }
}

impl Condition {
    fn to_sql(&self) -> String {
        let Self { parameter, field: Field { column, is_number, .. }, operand } = self;
        let operator = match *parameter {
            "eq" => "=",
            "gt" => ">",
            "gte" => ">=",
            "lt" => "<",
            "lte" => "<=",
            _ => return format!("{column} GLOB '{operand}*'"),
        };
        let quote = if *is_number { "" } else { "'" };
        format!("{column} {operator} {quote}{operand}{quote}")
    }
}

pub(super) fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
