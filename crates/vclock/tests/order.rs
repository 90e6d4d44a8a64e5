//! Tests that the partial order of contexts and version vectors is lawful and agrees with equality.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use gramme_vclock::{Actor, Context, Dot, DotGenerator, VersionSet};
use proptest::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Insert(Dot),
    Advance(Dot),
}

/// Generates steps over few dots, so that equal, ordered and concurrent contexts are all common.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (any::<bool>(), 1..3_u64, 0..3_u64).prop_map(|(is_exact, actor, counter)| {
        let dot = Dot::new(Actor(actor), counter);
        if is_exact { Step::Insert(dot) } else { Step::Advance(dot) }
    });
    prop::collection::vec(step, 0..6)
}

fn build(steps: &[Step]) -> Context {
    let mut context = Context::new();
    for step in steps {
        match *step {
            Step::Insert(dot) => context.insert(dot),
            Step::Advance(dot) => context.advance(dot.actor, dot.counter),
        }
    }
    context
}

/// Returns the reference model of a context: all steps that would leave it unchanged.
fn model(steps: &[Step]) -> BTreeSet<Step> {
    let mut implied = BTreeSet::new();
    for step in steps {
        match *step {
            Step::Insert(dot) => implied.extend((dot.counter > 0).then_some(*step)),
            Step::Advance(last) => {
                let dots = (1..=last.counter).map(|counter| Dot::new(last.actor, counter));
                implied.extend(dots.flat_map(|dot| [Step::Insert(dot), Step::Advance(dot)]));
            }
        }
    }
    implied
}

fn subset_order(a: &BTreeSet<Step>, b: &BTreeSet<Step>) -> Option<Ordering> {
    (a.is_subset(b) || b.is_subset(a)).then(|| a.len().cmp(&b.len()))
}

proptest! {
    /// Set inclusion is a partial order, so this also proves duality and transitivity.
    #[test]
    fn context_order_is_inclusion_and_agrees_with_equality(a in steps(), b in steps()) {
        let expected = subset_order(&model(&a), &model(&b));
        let a = build(&a);
        let b = build(&b);
        prop_assert_eq!(a.partial_cmp(&b), expected);
        prop_assert_eq!(a == b, expected == Some(Ordering::Equal));
    }

    #[test]
    fn vector_order_is_inclusion_and_agrees_with_equality(a in steps(), b in steps()) {
        let entries = |steps: &[Step]| -> BTreeSet<Step> {
            model(steps).into_iter().filter(|step| matches!(step, Step::Advance(_))).collect()
        };
        let expected = subset_order(&entries(&a), &entries(&b));
        let a = build(&a);
        let b = build(&b);
        prop_assert_eq!(a.vector().partial_cmp(b.vector()), expected);
        prop_assert_eq!(a.vector() == b.vector(), expected == Some(Ordering::Equal));
    }

    #[test]
    fn join_is_least_upper_bound_in_any_order(a in steps(), b in steps()) {
        let mut joined = build(&a);
        joined.join(&build(&b));
        prop_assert!(joined >= build(&a) && joined >= build(&b));
        let both = build(&[b, a].concat());
        prop_assert_eq!(joined.partial_cmp(&both), Some(Ordering::Equal));
        prop_assert_eq!(joined, both);
    }
}

#[test]
fn vector_entry_is_greater_than_its_dots() {
    let [first, second] = [1, 2].map(|counter| Dot::new(Actor(1), counter));
    assert!(build(&[Step::Advance(second)]) > Context::from_iter([first, second]));
}

#[test]
fn removal_does_not_change_order() {
    let mut before = VersionSet::new();
    before.overwrite(&mut DotGenerator::new(Actor(1)), "value").expect("dot is not reused");
    let mut after = before.clone();
    after.clear();
    assert_eq!(after.context().partial_cmp(before.context()), Some(Ordering::Equal));
}
