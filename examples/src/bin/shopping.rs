//! A shopping list on several devices that are often offline (gramme-vclock).
//!
//! `shopping LIST add THING`, `shopping LIST remove THING`, `shopping LIST merge OTHER-LIST`; each prints the list.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;

use anyhow::{Context, bail};
use gramme_vclock::{Actor, VersionSet, Writer};
use serde::{Deserialize, Serialize};

/// What a device keeps. The writer is stored with the list, so that it never uses a number twice.
#[derive(Serialize, Deserialize)]
struct List {
    writer: Writer,
    things: BTreeMap<String, VersionSet<()>>,
}

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path, what, thing] = &arguments[..] else { bail!("usage: shopping LIST add|remove|merge WHAT") };
    let mut list = match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        // To copy a list, merge it into a new one. A copied file would have the same writer.
        Err(_) => List { writer: Writer::new(Actor(rand::random())), things: BTreeMap::new() },
    };
    match what.as_str() {
        "add" => {
            let entry = list.things.entry(thing.clone()).or_default();
            entry.write_over(&mut list.writer, ())?;
        }
        "remove" => list.things.get_mut(thing).context("it is not on the list")?.clear(),
        "merge" => {
            let other: List = serde_json::from_slice(&fs::read(thing)?)?;
            for (thing, entry) in &other.things {
                list.things.entry(thing.clone()).or_default().merge(entry);
            }
        }
        _ => bail!("add, remove or merge?"),
    }
    // Written beside the old list, so that there is always one.
    fs::write(format!("{path}.new"), serde_json::to_vec(&list)?)?;
    fs::rename(format!("{path}.new"), path)?;
    for (thing, _) in list.things.iter().filter(|(_, entry)| !entry.is_empty()) {
        println!("{thing}");
    }
    Ok(())
}
