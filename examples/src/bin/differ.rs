//! `differ ONE OTHER`: finds the lines in which two large files differ, ignoring order, by comparing Merkle
//! trees.
//!
//! The example uses `gramme-merkle` in one process. Across a network, each machine would read one file, and
//! the two would exchange the requests and responses in any serde format.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line output")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::bail;
use gramme_merkle::{Tree, TreeDiff};

const BITS: u8 = 12;

/// Reads a file, and returns its lines grouped by Merkle leaf, together with its Merkle tree.
fn read(path: &str) -> anyhow::Result<(BTreeMap<u32, BTreeSet<String>>, Tree)> {
    let mut lines = BTreeMap::<_, BTreeSet<_>>::new();
    let mut tree = Tree::new(BITS);
    for line in fs::read_to_string(path)?.lines() {
        if lines.entry(tree.leaf_of_key(line.as_bytes())).or_default().insert(line.to_owned()) {
            tree.add(line.as_bytes(), b"");
        }
    }
    Ok((lines, tree))
}

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [one, other] = &arguments[..] else { bail!("usage: differ ONE OTHER") };
    let (our_lines, ours) = read(one)?;
    let (their_lines, theirs) = read(other)?;
    let mut diff = TreeDiff::new(&ours);
    let mut sums = 0;
    let none = BTreeSet::new();
    while let Some(request) = diff.next_request() {
        let response = theirs.respond(request)?;
        sums += request.subtree_count();
        for leaf in diff.handle_response(&ours, &response)? {
            let lines = |all: &BTreeMap<u32, BTreeSet<String>>| all.get(&leaf).unwrap_or(&none).clone();
            let ours = lines(&our_lines);
            let theirs = lines(&their_lines);
            for line in ours.difference(&theirs) {
                println!("- {line}");
            }
            for line in theirs.difference(&ours) {
                println!("+ {line}");
            }
        }
    }
    println!("{sums} sums compared");
    Ok(())
}
