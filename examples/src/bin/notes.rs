//! `notes FILE set TITLE TEXT`, `delete TITLE` or `pull OTHER-FILE`: synchronizes notes between offline
//! devices.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line output")]

use std::{collections::BTreeMap, env, fs};

use anyhow::{Context, bail};
use gramme_vclock::{Actor, DotGenerator, VersionSet};

/// The stored state of one device: its dot generator and its notes.
///
/// The generator is stored with the notes so that it never reuses a counter. For the same reason, a new
/// device must run `pull` instead of copying the file of another device.
type Device = (DotGenerator, BTreeMap<String, VersionSet<String>>);

fn main() -> anyhow::Result<()> {
    let word = |at| env::args().nth(at).context("usage: notes FILE set TITLE TEXT|delete TITLE|pull FILE");
    let load = |path: &str| anyhow::Ok(serde_json::from_slice::<Device>(&fs::read(path)?)?);
    let path = word(1)?;
    let new = (DotGenerator::new(Actor(rand::random())), BTreeMap::new());
    let (mut generator, mut notes) = if fs::exists(&path)? { load(&path)? } else { new };
    match word(2)?.as_str() {
        "set" => _ = notes.entry(word(3)?).or_default().overwrite(&mut generator, word(4)?)?,
        "delete" => notes.get_mut(&word(3)?).context("no such note")?.clear(),
        "pull" => {
            for (title, theirs) in load(&word(3)?)?.1 {
                notes.entry(title).or_default().merge(&theirs);
            }
        }
        _ => bail!("expected set, delete or pull"),
    }
    for (title, note) in notes.iter().filter(|(_, note)| !note.is_empty()) {
        println!("{title}: {:?}", note.values().collect::<Vec<_>>());
    }
    // Write a temporary file and rename it, so that a complete file always exists.
    fs::write(format!("{path}.new"), serde_json::to_vec(&(generator, notes))?)?;
    Ok(fs::rename(format!("{path}.new"), path)?)
}
