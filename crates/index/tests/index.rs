//! Tests of terms, rows and queries that run without a node.

use bytes::Bytes;
use gramme_index::{
    Condition, Definition, DefinitionError, Field, FieldValue, Index, IndexName, KeyRows, Query, QueryError,
    stored_rows,
};
use gramme_object::gramme_vclock::{Actor, Context, Dot};
use gramme_object::{
    Command, CommandContext, CommandOutcome, ConflictResolution, Content, Expiry, Freshness, Key, Mutation,
    NewVersion, Object, PatchPolicy, Sibling, TimeBounds, Timestamp, WriteOp,
};
use proptest::prelude::*;

/// Returns an index on fields that are written as on the command line.
fn index(bucket_type: &str, fields: &[&str]) -> Index {
    let field = |field: &&str| {
        let (name, field_type) = field.split_once(':').unwrap_or((field, "string"));
        Field { name: name.to_owned(), field_type: field_type.parse().expect("a type") }
    };
    let definition = Definition { fields: fields.iter().map(field).collect(), ..Definition::default() };
    Index { name: IndexName::new(bucket_type, "b", "i").expect("a name"), id: 7, definition }
}

fn database_index(fields: &[&str]) -> Index {
    Index { name: IndexName::new("redis", "0", "i").expect("a name"), ..index("redis", fields) }
}

fn key(index: &Index, name: &str) -> Key {
    index.name.key(name.as_bytes()).expect("a key")
}

fn version(actor: u64, body: &[u8], expires_at_ms: Option<u64>) -> Object {
    let timestamp = Timestamp(actor);
    let content = Some(Content::from_body(body));
    let sibling = Sibling { timestamp, write_id: 0, expires_at_ms, content, origin: None, strict: None };
    Object::from_write(&Context::new(), Dot::new(Actor(actor), 1), sibling)
}

fn rows(index: &Index, name: &str, object: &Object) -> KeyRows {
    stored_rows(&[index], &key(index, name), object).remove(0)
}

fn terms(index: &Index, rows: &[Bytes]) -> Vec<String> {
    let terms = rows.iter().map(|row| index.split_row(row).expect("a row").0);
    terms.filter(|term| term.size() > 0).map(|term| term.to_string()).collect()
}

/// Returns the only row of a document whose field `a` has the JSON text `value`.
fn row(index: &Index, value: &str) -> Bytes {
    rows(index, "k", &version(1, format!(r#"{{"a":{value}}}"#).as_bytes(), None)).rows.remove(0)
}

#[test]
fn rows_match_golden() {
    let mut per_group = index("grouped", &["s", "n:number"]);
    per_group.definition.is_per_group = true;
    let documents = [
        r#"{"s":"a\u0000é","n":-0.5}"#,
        r#"{"s":true,"n":18446744073709551615}"#,
        r#"{"s":"","n":-0}"#,
        r#"{"s":1}"#,
        "not JSON",
    ];
    let mut lines = String::new();
    for (index, document) in [index("grouped", &["s", "n:number"]), per_group, database_index(&["s"])]
        .iter()
        .flat_map(|index| documents.map(|d| (index, d)))
    {
        let row = rows(index, "g/k", &version(1, document.as_bytes(), None)).rows.remove(0);
        assert_eq!(index.split_row(&row).expect("a row").1, key(index, "g/k"));
        lines.extend(index.cursor(&row).iter().map(|byte| format!("{byte:02x}")).chain(["\n".to_owned()]));
    }
    assert!(lines == include_str!("golden/cursors-1.txt"), "the format has changed; it is now\n{lines}");
}

#[test]
fn documents_have_documented_terms() {
    let long = format!(r#"{{"a":"{}"}}"#, "x".repeat(300));
    let many = format!(r#"{{"a":{:?}}}"#, (0..101).collect::<Vec<_>>());
    let cases: [(&[&str], &str, &[&str], bool); _] = [
        (&["a"], r#"{"a":"x","a":"y"}"#, &["y"], false),
        (&["a"], r#"{"\u0061":false}"#, &["false"], false),
        (&["a"], r#"{"a":null}"#, &[], false),
        (&["a"], r#"{"b":1e999}"#, &[], false),
        (&["a"], r#"{"a":1}"#, &["1"], false),
        (&["a"], r#"{"a":{}}"#, &[], true),
        (&["a"], r#"{"a":"\ud800"}"#, &[], true),
        (&["a"], r#" [{"a":"x"},[{"a":"y"}]]"#, &["x", "y"], false),
        (&["a"], r#"{"a":[[[[[[[["x",["y"]]]]]]]]]}"#, &["x"], true),
        (&["a.b"], r#"{"a":[{"b":"x"},3,null,{"b":["y",null]}]}"#, &["x", "y"], false),
        (&["a.1"], r#"{"a":[["v","w"],"x",{"1":"y"}]}"#, &["x", "y"], false),
        (&["a.0"], r#"{"a":[{"0":"x"}]}"#, &["x"], false),
        (&["a."], r#"{"a":{"":"x"}}"#, &["x"], false),
        (&["a.0", "a.1"], r#"{"a":[1,2]}"#, &["1, 2"], false),
        (&["a.b", "a.c"], r#"{"a":[{"b":1,"c":2},{"b":3},{"c":4}]}"#, &["1, 2", "3, null"], false),
        (&["a"], r#""a""#, &[], true),
        (&["a"], r#"{"a":"x"} trailing"#, &[], true),
        (&["a"], r#"{"a":["y",1,"x","y"]}"#, &["1", "x", "y"], false),
        (&["a"], &long, &[&"x".repeat(256)], false),
        (&["a.b:number"], r#"{"a":{"b":1.0},"a.b":2}"#, &["1", "2"], false),
        (&["a:number"], r#"{"a":9007199254740993}"#, &["9007199254740993"], false),
        (&["a:number"], r#"{"a":["1","x",true]}"#, &["1"], true),
        (&["a", "b:number"], r#"{"a":["x","y"],"b":2.5}"#, &["x, 2.5", "y, 2.5"], false),
        (&["a", "b:number"], r#"{"a":"x"}"#, &["x, null"], false),
        (&["a", "b:number"], r#"{"a":"x","b":"y"}"#, &["x, null"], true),
        (&["a", "b:number"], r#"{"a":"x","b":[1,2]}"#, &["x, 1", "x, 2"], false),
    ];
    for (fields, document, expected, is_skipped) in cases {
        let index = index("default", fields);
        let found = rows(&index, "k", &version(1, document.as_bytes(), None));
        assert_eq!(
            (terms(&index, &found.rows), found.is_skipped),
            (expected.iter().map(ToString::to_string).collect(), is_skipped),
            "{document}"
        );
    }
    let found = rows(&index("default", &["a:number"]), "k", &version(1, many.as_bytes(), None));
    assert_eq!((found.rows.len(), found.is_skipped), (100 + 1, true));
}

/// Returns `true` if `query` finds a key with this document.
fn finds(index: &Index, query: &Query, document: &str) -> bool {
    let object = version(1, document.as_bytes(), None);
    let key = key(index, "k");
    let visible = object.clone().visible(ConflictResolution::for_key(&key, false), TimeBounds::exact(0));
    let confirmed = index.visible_rows(&key, &visible.expect("no clock skew"), &query.conditions);
    let range = index.range(query).expect("a valid query");
    rows(index, "k", &object).rows.iter().any(|row| range.contains(row) && confirmed.contains(row))
}

fn query(index: &Index, conditions: &[Condition]) -> Query {
    Query { conditions: conditions.to_vec(), ..Query::new(index.name.clone()) }
}

#[test]
fn unusable_second_field_fails_only_its_own_conditions() {
    let index = index("default", &["a", "b:number"]);
    let conditions = [Condition::Equal("x".into()), Condition::Below("1".into())];
    let skipped = Query { lists_skipped: true, ..query(&index, &[]) };
    for (document, is_skipped) in [(r#"{"a":"x","b":null}"#, false), (r#"{"a":"x","b":{}}"#, true)] {
        let found = [0, 1, 2].map(|count| finds(&index, &query(&index, &conditions[..count]), document));
        assert_eq!(found, [true, true, false]);
        assert_eq!(finds(&index, &skipped, document), is_skipped);
    }
}

#[test]
fn strict_key_of_database_has_its_own_row() {
    let index = database_index(&["a"]);
    for bucket_type in ["redis", "strict"] {
        let key = Key::new(bucket_type, "0", "k").expect("a key");
        let found = stored_rows(&[&index], &key, &version(1, br#"{"a":1}"#, None)).remove(0);
        assert_eq!(index.split_row(&found.rows[0]).expect("a row").1, key);
    }
}

#[test]
fn rows_of_one_value_are_bounded() {
    let document = serde_json::json!({ "a": Vec::from_iter((0..100).map(|tag| tag.to_string())), "b": "\0".repeat(256) });
    let found = rows(
        &index("default", &["a", "b"]),
        &"k".repeat(1_024),
        &version(1, document.to_string().as_bytes(), None),
    );
    assert_eq!((found.rows.len(), found.is_skipped), (10 + 1, true));
}

#[test]
fn deeply_nested_document_is_indexed() {
    let document = format!(r#"{{"b":{}{},"a":"x"}}"#, "[".repeat(500_000), "]".repeat(500_000));
    let index = index("default", &["a"]);
    assert_eq!(terms(&index, &rows(&index, "k", &version(1, document.as_bytes(), None)).rows), ["x"]);
}

#[test]
fn hidden_and_expired_versions_have_rows() {
    let mut index = index("lww", &["a"]);
    let mut object = version(1, br#"{"a":"loser"}"#, None);
    object.merge(&version(2, br#"{"a":"expired"}"#, Some(1)));
    assert_eq!(terms(&index, &rows(&index, "k", &object).rows), ["expired", "loser"]);
    index.definition.prefix = "user:".to_owned();
    assert_eq!(rows(&index, "k", &object), KeyRows::default());
    assert_eq!(rows(&index, "user:1", &object).rows.len(), 2);
}

#[test]
fn invalid_definitions_and_queries_are_refused() {
    assert_eq!(IndexName::new("default", "b", "a/b"), Err(DefinitionError::Name));
    let validate = |fields: &[&str]| index("default", fields).definition.validate("default");
    assert_eq!(validate(&[]), Err(DefinitionError::FieldCount(0)));
    assert_eq!(validate(&["a", "a:number"]), Err(DefinitionError::SameFields));
    assert_eq!(validate(&[""]), Err(DefinitionError::FieldName));
    let index = index("default", &["a:number"]);
    let query = Query::new(index.name.clone());
    let with =
        |conditions: &[Condition]| index.range(&Query { conditions: conditions.to_vec(), ..query.clone() });
    for operand in ["x", "NaN", "1e999", ""] {
        assert_eq!(with(&[Condition::Above(operand.into())]), Err(QueryError::NotNumber("a".into())));
    }
    assert_eq!(with(&[Condition::StartsWith("1".into())]), Err(QueryError::NotString("a".into())));
    assert!(matches!(
        with(&[Condition::Equal("1".into()), Condition::Below("2".into())]),
        Err(QueryError::TooManyConditions(_))
    ));
    assert_eq!(index.range(&Query { limit: 0, ..query.clone() }), Err(QueryError::Limit));
    assert_eq!(
        index.range(&Query { group: Some("g".into()), ..query.clone() }),
        Err(QueryError::UnexpectedGroup)
    );
    let after = Some(Index { id: 8, ..index.clone() }.cursor(&row(&index, "1")));
    assert_eq!(index.range(&Query { after, ..query }), Err(QueryError::StaleCursor));
}

/// Returns numbers near the points at which an `f64` and a 64-bit integer lose precision or end.
fn numbers() -> impl Strategy<Value = FieldValue> {
    let centers = prop::sample::select(vec![0_i128, 1 << 53, -(1 << 53), 1 << 63, -(1 << 63), 1 << 64]);
    let integers = (centers, -3_000_i128..3_000)
        .prop_map(|(center, offset)| (center + offset).clamp(i64::MIN.into(), u64::MAX.into()));
    prop_oneof![
        integers.clone().prop_map(FieldValue::Integer),
        integers.prop_map(|integer| FieldValue::Float(integer as f64 + 0.5)),
        (prop::num::f64::NORMAL
            | prop::num::f64::SUBNORMAL
            | prop::num::f64::ZERO
            | prop::num::f64::NEGATIVE
            | prop::num::f64::POSITIVE)
            .prop_map(FieldValue::Float),
    ]
}

fn compare(one: &FieldValue, other: &FieldValue) -> std::cmp::Ordering {
    let parts = |value: &FieldValue| match *value {
        FieldValue::Integer(integer) => (integer as f64, integer),
        FieldValue::Float(float) => (float, float as i128),
        _ => unreachable!("a number"),
    };
    parts(one).partial_cmp(&parts(other)).expect("not NaN")
}

/// Returns each condition on `operand`, with whether it accepts a value that has the given order relative to the operand.
fn comparisons(operand: &str, order: std::cmp::Ordering) -> [(Condition, bool); 5] {
    let operand = || Bytes::from(operand.to_owned());
    [
        (Condition::Equal(operand()), order.is_eq()),
        (Condition::Above(operand()), order.is_gt()),
        (Condition::AtLeast(operand()), order.is_ge()),
        (Condition::Below(operand()), order.is_lt()),
        (Condition::AtMost(operand()), order.is_le()),
    ]
}

fn matches(index: &Index, condition: Condition, row: &[u8]) -> bool {
    index
        .range(&Query { conditions: vec![condition], ..Query::new(index.name.clone()) })
        .expect("a valid query")
        .contains(row)
}

/// A step in the history of three replicas of a CRDT key.
#[derive(Clone, Debug)]
enum Step {
    Run(usize, Command),
    Merge { from: usize, to: usize },
}

fn steps(increments: u32) -> impl Strategy<Value = Vec<Step>> {
    let field = || prop::sample::select(vec!["a", "b"]).prop_map(Bytes::from);
    let document = |value: u8| Content::from_body(format!(r#"{{"a":"{value}"}}"#).as_bytes());
    let command = prop_oneof![
        4 => (field(), 0..4_u8).prop_map(|(field, value)| Command::SetFields([(field, value.to_string().into())].into())),
        2 => field().prop_map(|field| Command::RemoveFields([field].into())),
        2 => (0..4_u8).prop_map(move |value| Command::set(document(value), Expiry::Never)),
        increments => (1..4_i64).prop_map(|by| Command::Increment { field: Some("a".into()), by }),
        1 => Just(Command::Delete),
        1 => (1..20_u64).prop_map(|after| Command::expire(Expiry::After(after))),
        1 => Just(Command::expire(Expiry::Never)),
    ];
    let run = (0..3_usize, command).prop_map(|(at, command)| Step::Run(at, command));
    prop::collection::vec(
        prop_oneof![run, (0..3_usize, 0..3_usize).prop_map(|(from, to)| Step::Merge { from, to })],
        0..40,
    )
}

impl Step {
    fn apply(self, objects: &mut [Object; 3], now: u64, has_patches: bool) {
        match self {
            Self::Run(at, command) => objects[at] = run(&objects[at], at, now, has_patches, command),
            Self::Merge { from, to } => {
                let from = objects[from].clone();
                objects[to].merge(&from);
            }
        }
    }
}

fn run(object: &Object, at: usize, now: u64, has_patches: bool, command: Command) -> Object {
    let context = CommandContext {
        time: TimeBounds::exact(now),
        new_version: NewVersion {
            dot: Dot::new(Actor(1 + at as u64), now),
            stamp: Timestamp::from_millis(now),
            random: 0,
        },
        node: at as u64,
        freshness: Freshness::Partial,
        is_replicated: true,
        stable_before_ms: 0,
        delivered_before_ms: 0,
        cluster_version: gramme_base::ClusterVersion::LATEST,
        ttl: 0,
        ttl_start_ms: 0,
        max_collection_bytes: 1_000,
        max_string_bytes: 1_000,
        patches: has_patches.then_some(PatchPolicy {
            min_base_bytes: 0,
            absorb_percent: 25,
            ..PatchPolicy::DEFAULT
        }),
    };
    match object.apply_commands(&Mutation::new(WriteOp::Commands(vec![command])), context) {
        Ok(CommandOutcome::Changed(result, _)) => result.state,
        _ => object.clone(),
    }
}

#[test]
fn value_that_patch_has_replaced_has_no_row() {
    let index = index("redis", &["a"]);
    let mut object = Object::new();
    for (now, value) in [(1, "pending"), (2, "done")] {
        object = run(&object, 0, now, true, Command::SetFields([("a".into(), value.into())].into()));
    }
    assert!(object.has_patch());
    assert_eq!(terms(&index, &rows(&index, "k", &object).rows), ["done"]);
}

/// The documented limit: a sum that no replica has computed is in no index.
#[test]
fn concurrent_increments_have_row_only_once_merged() {
    let index = index("redis", &["a:number"]);
    let increment =
        |at: usize| run(&Object::new(), at, 1, false, Command::Increment { field: Some("a".into()), by: 1 });
    let mut one = increment(0);
    let other = increment(1);
    assert_eq!(terms(&index, &rows(&index, "k", &one).rows), ["1"]);
    one.merge(&other);
    assert_eq!(terms(&index, &rows(&index, "k", &one).rows), ["2"]);
}

proptest! {
    #[test]
    fn numbers_are_ordered_by_value(value in numbers(), operand in numbers()) {
        let index = index("default", &["a:number"]);
        let row = row(&index, &value.to_string());
        let order = compare(&value, &operand);
        let decoded = index.split_row(&row).and_then(|(term, _)| term.values().next()).expect("a value");
        prop_assert!(compare(&decoded, &value).is_eq(), "{decoded}");
        for (condition, expected) in comparisons(&operand.to_string(), order) {
            prop_assert_eq!(matches(&index, condition, &row), expected);
        }
    }

    #[test]
    fn strings_are_compared_by_all_bytes(start in "|x{253,256}", value in "[\0\x01aÿ]{0,3}", operand in "[\0\x01aÿ]{0,3}") {
        let index = index("default", &["a", "b"]);
        let value = format!("{start}{value}");
        let operand = format!("{start}{operand}");
        let document = serde_json::json!({ "a": value, "b": value }).to_string();
        let prefix = (Condition::StartsWith(operand.clone().into()), value.starts_with(&operand));
        for (condition, expected) in comparisons(&operand, value.cmp(&operand)).into_iter().chain([prefix]) {
            let conditions = [Condition::Equal(value.clone().into()), condition];
            prop_assert_eq!(finds(&index, &query(&index, &conditions[1..]), &document), expected);
            prop_assert_eq!(finds(&index, &query(&index, &conditions), &document), expected);
        }
    }

    /// A replica that has all versions has a row for each term that it will ever show, even for a sum.
    #[test]
    fn converged_replica_has_row_at_any_time(steps in steps(6), has_patches: bool, fields in 1..=2_usize) {
        let index = index("redis", &["a", "b"][..fields]);
        let mut objects = [(); 3].map(|()| Object::new());
        for (now, step) in (1..).zip(steps) {
            step.apply(&mut objects, now, has_patches);
            let mut merged = Object::new();
            for object in &objects {
                merged.merge(object);
            }
            let stored = rows(&index, "k", &merged).rows;
            for time in [0, now, now + 5, now + 10, now + 100].map(TimeBounds::exact) {
                let visible = merged.clone().visible(ConflictResolution::CrdtMerge, time).expect("no clock skew");
                for row in index.visible_rows(&key(&index, "k"), &visible, &[]) {
                    prop_assert!(stored.contains(&row), "{row:?} is not in {stored:?}");
                }
            }
        }
    }

    /// Whichever two replicas a read merges, one of them has a row for each term of the result.
    #[test]
    fn merge_shows_only_stored_terms(steps in steps(0), has_patches: bool) {
        let index = index("redis", &["a"]);
        let mut objects = [(); 3].map(|()| Object::new());
        for (now, step) in (1..).zip(steps) {
            step.apply(&mut objects, now, has_patches);
            for (one, other) in [(0, 1), (0, 2), (1, 2)].map(|(one, other)| (&objects[one], &objects[other])) {
                let stored = [rows(&index, "k", one).rows, rows(&index, "k", other).rows].concat();
                let mut merged = one.clone();
                merged.merge(other);
                let visible = merged.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now)).expect("no clock skew");
                for row in index.visible_rows(&key(&index, "k"), &visible, &[]) {
                    prop_assert!(stored.contains(&row), "{row:?} is not in {stored:?}");
                }
            }
        }
    }
}

#[test]
fn byte_order_mark_is_accepted_unless_index_predates_it() {
    let mut index = index("default", &["a"]);
    let object = version(1, "\u{feff}{\"a\":\"x\"}\r\n".as_bytes(), None);
    let skipped = rows(&index, "k", &object);
    assert!(skipped.is_skipped && terms(&index, &skipped.rows).is_empty());
    index.definition.accepts_byte_order_mark = true;
    assert_eq!(rows(&index, "k", &object), rows(&index, "k", &version(1, br#"{"a":"x"}"#, None)));
}
