//! The ring as one strip: in what state the partitions are, by how many of their owners answer.

use std::collections::BTreeSet;

use gramme_ring::Layout;
use serde_json::Value;

/// How many cells the strip has at most. A cell stands for neighbouring partitions, and shows the worst of them.
const CELLS: usize = 128;

/// The state of a partition, the worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Whole,
    Moving,
    Thin,
    Lost,
}

impl State {
    pub(super) const ALL: [Self; 4] = [Self::Whole, Self::Moving, Self::Thin, Self::Lost];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Moving => "moving",
            Self::Thin => "thin",
            Self::Lost => "lost",
        }
    }

    pub(super) const fn meaning(self) -> &'static str {
        match self {
            Self::Whole => "have all their copies",
            Self::Moving => "move to other nodes",
            Self::Thin => "lack a copy until a node is back, or replaced",
            Self::Lost => "have no majority of copies that answer",
        }
    }
}

/// The states of all partitions, in the order of the ring.
#[derive(Debug)]
pub(super) struct Ring {
    pub(super) cells: Vec<State>,
    /// How many partitions are in each state of [`State::ALL`].
    pub(super) counts: [usize; 4],
}

pub(super) fn look(layout: &Layout, status: &Value) -> Ring {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let there = nodes.filter(|node| node["state"] == "alive" && node["counts"] != false);
    let there: BTreeSet<&str> = there.filter_map(|node| node["id"].as_str()).collect();
    let states: Vec<State> = layout
        .partitions()
        .map(|partition| {
            let owners: Vec<String> = layout.owners(partition).map(|owner| owner.to_string()).collect();
            let answer = owners.iter().filter(|owner| there.contains(owner.as_str())).count();
            let is_moving = layout.entry(partition).is_some_and(|entry| !entry.is_settled());
            match answer {
                answer if 2 * answer <= owners.len() => State::Lost,
                answer if answer < owners.len() => State::Thin,
                _ if is_moving => State::Moving,
                _ => State::Whole,
            }
        })
        .collect();
    let count = |state: State| states.iter().filter(|other| **other == state).count();
    let cells = states.chunks(states.len().div_ceil(CELLS).max(1));
    let worst = |cell: &[State]| cell.iter().copied().max().unwrap_or(State::Whole);
    Ring { cells: cells.map(worst).collect(), counts: State::ALL.map(count) }
}
