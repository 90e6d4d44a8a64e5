//! The tables of loads.
//!
//! A row is `part` if its request needs the same amount of a value at both sizes, and `whole` otherwise. It must leave its
//! [fixture](super::fixture::Fixture) as it was, if necessary with `undo` or `refill`, and each of its writes must change
//! something. [`Operation`](super::operation::Operation) defines the placeholders.

mod cli;
mod http;
mod native;
mod redis;

use super::definition::Load;

/// A Redis command that has no load.
pub(super) struct Exemption {
    pub(super) command: &'static str,
    pub(super) reason: &'static str,
}

const CLUSTER_MODE: &str =
    "it needs cluster mode, and clients send it only to set up connections and slot maps";

pub(super) const UNTIMED: [Exemption; 4] = [
    Exemption { command: "CLUSTER", reason: CLUSTER_MODE },
    Exemption { command: "READONLY", reason: CLUSTER_MODE },
    Exemption { command: "READWRITE", reason: CLUSTER_MODE },
    Exemption { command: "ASKING", reason: "clients send it only after a redirection, which no node sends" },
];

pub(super) fn all() -> impl Iterator<Item = &'static Load> {
    let tables = [
        redis::CONNECTIONS,
        redis::STRINGS,
        redis::KEYS,
        redis::HASHES,
        redis::SETS,
        redis::SORTED_SETS,
        redis::BLOCKS_AND_SCRIPTS,
        redis::LISTINGS,
        http::LOADS,
        native::LOADS,
        cli::LOADS,
    ];
    tables.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique() {
        let mut names = BTreeSet::new();
        for load in all() {
            assert!(names.insert(load.name()), "{} needs a note", load.name());
        }
    }

    #[test]
    fn filter_matches_whole_words_in_any_case() {
        let selected =
            |words: &str| all().filter(|load| load.has_in_name(words)).map(Load::name).collect::<Vec<_>>();
        assert_eq!(selected("hget"), ["HGET"]);
        assert_eq!(selected("Get in a Pipeline"), ["GET in a pipeline of 16"]);
    }
}
