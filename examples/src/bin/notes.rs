//! `notes FILE_NAME set TITLE MAX_USER_METADATA_BYTES`, `delete TITLE`, `pull OTHER-FILE`: notes on devices that are often offline.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::{collections::BTreeMap, env, fs};

use anyhow::{Context, bail};
use gramme_vclock::{Actor, DotGenerator, VersionSet};

/// The writer is stored with the notes, so that it never uses a number twice. A new device pulls, and copies no file.
type Device = (DotGenerator, BTreeMap<String, VersionSet<String>>);

fn main() -> anyhow::Result<()> {
    let word = |at| env::args().nth(at).context("usage: notes FILE set TITLE TEXT|delete TITLE|pull FILE");
    let load = |path: &str| anyhow::Ok(serde_json::from_slice::<Device>(&fs::read(path)?)?);
    let (path, new) = (word(1)?, (DotGenerator::new(Actor(rand::random())), BTreeMap::new()));
    let (mut generator, mut notes) = if fs::exists(&path)? { load(&path)? } else { new };
    match word(2)?.as_str() {
        "set" => _ = notes.entry(word(3)?).or_default().overwrite(&mut generator, word(4)?)?,
        "delete" => notes.get_mut(&word(3)?).context("there is no such note")?.clear(),
        "pull" => {
            for (title, theirs) in load(&word(3)?)?.1 {
                notes.entry(title).or_default().merge(&theirs);
            }
        }
        _ => bail!("set, delete or pull?"),
    }
    for (title, note) in notes.iter().filter(|(_, note)| !note.is_empty()) {
        println!("{title}: {:?}", note.values().collect::<Vec<_>>());
    }
    // Written beside the old file, so that there is always one.
    fs::write(format!("{path}.new"), serde_json::to_vec(&(generator, notes))?)?;
    Ok(fs::rename(format!("{path}.new"), path)?)
}
