//! Truncates files and flips bits in copies of two stores: one that was closed, and one whose process was killed. A damaged copy
//! must open with what is left and report the damage, fail, or return all acknowledged data. It must never lose data silently,
//! and never panic. Once the damage is recorded, the store is like any other.
//!
//! One loss cannot be detected locally: the last bytes of the log of a store that was not closed. As after any crash,
//! nothing shows that they existed. The other nodes notice this loss, because they remember the node's newest position
//! (`lineage` in `gramme-replica`).

mod common;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use common::{Bench, Watch, copy, files_below, frames_end, name};
use gramme_storage::{EngineKind, Options, Store};

type Expected = BTreeMap<Bytes, (u64, Bytes)>;

/// A store with data in every file: chunks, replaced and removed rows, a checkpoint, and a log after it.
fn filled(engine: EngineKind) -> Bench {
    let mut bench = Bench::new(engine);
    for round in 0..3 {
        for key in 0..20 {
            bench.put(&format!("key-{key}"), 300 + round * 40, true);
        }
        bench.put("large", 150_000, true);
        bench.put(&format!("gone-{round}"), 50, true);
        bench.remove(&format!("gone-{round}"));
        if round < 2 {
            bench.close_and_open();
        }
    }
    // The newest segment must contain data too.
    (0..10).for_each(|key| bench.put(&format!("key-{key}"), 600, true));
    bench
}

/// The result of opening `directory`.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Refused,
    Damaged,
    Whole,
    /// The store reports no damage, but lacks some of the last writes.
    Shorter,
    /// The store reports no damage, but its data is wrong.
    Silent(String),
}

fn open(directory: &Path, options: Options, expected: &Expected) -> Outcome {
    let watch = Watch::default();
    let opened = catch_unwind(AssertUnwindSafe(|| Store::open(directory, options, watch.hooks(|_| ()))));
    match opened {
        Err(_) => Outcome::Silent("it panicked".to_owned()),
        Ok(Err(_)) => Outcome::Refused,
        Ok(Ok(opened)) if !opened.damaged.is_empty() || opened.is_lost => {
            opened.store.settle();
            // Each row that is left is a right one, if not always the newest.
            for (key, (hash, value)) in expected {
                match opened.store.get(&name(*hash, key)) {
                    Ok(stored) if stored.as_ref().is_none_or(|stored| stored.len() <= value.len()) => {}
                    result => return Outcome::Silent(format!("after damage, {key:?} is {result:?}")),
                }
            }
            opened.store.close();
            match Store::open(directory, options, Watch::default().hooks(|_| ())) {
                Ok(again) if again.damaged.is_empty() && !again.is_lost => Outcome::Damaged,
                again => Outcome::Silent(format!(
                    "it is damaged for ever: {:?}",
                    again.map(|again| (again.is_lost, again.damaged))
                )),
            }
        }
        Ok(Ok(opened)) => compare(&opened.store, expected),
    }
}

fn compare(store: &Store, expected: &Expected) -> Outcome {
    let mut outcome = Outcome::Whole;
    for (key, (hash, value)) in expected {
        match store.get(&name(*hash, key)) {
            Err(_) if store.ailment().is_some() => return Outcome::Damaged,
            Ok(Some(stored)) if stored == *value => {}
            stored => {
                let older = matches!(&stored, Ok(stored) if stored.as_ref().is_none_or(|stored| stored.len() < value.len()));
                outcome =
                    if older { Outcome::Shorter } else { Outcome::Silent(format!("{key:?} is {stored:?}")) };
            }
        }
    }
    outcome
}

/// Different ways to damage a file, each with the remaining bytes, if the file is left.
fn damages(whole: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let mut damages = vec![("removed".to_owned(), None)];
    // Zeros at the end of the log contain no data that could be damaged.
    let length = if whole.starts_with(b"GRMLOG") { frames_end(whole) } else { whole.len() };
    for cut in [0, 1, length / 4, length / 2, length.saturating_sub(4_096), length.saturating_sub(1)] {
        if cut < length {
            damages.push((format!("cut to {cut} of {length} bytes"), Some(whole[..cut].to_vec())));
        }
    }
    // Flip bits all over the file, mostly at the beginning, and not at round offsets.
    for step in 0..12_usize {
        let at = if step < 4 { step * 7 } else { (step - 3) * length / 10 + step };
        if at < length {
            let mut flipped = whole.to_vec();
            flipped[at] ^= 1 << (step % 8);
            damages.push((format!("bit {} of byte {at} flipped", step % 8), Some(flipped)));
        }
    }
    damages
}

fn damage_everything(original: &Path, options: Options, expected: &Expected, closed: bool) {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let victim = parent.path().join("victim");
    let log = original.join("log");
    let newest: Option<PathBuf> = files_below(&log).pop();
    // After a clean end, the engine has all data. Only the memory engine still depends on its log.
    let has_tail = !closed || options.engine == Some(EngineKind::Memory);
    let mut outcomes: BTreeMap<String, u32> = BTreeMap::new();
    for file in files_below(original) {
        let name = file.strip_prefix(original).expect("below it");
        let whole = fs::read(&file).expect("a file");
        for (how, bytes) in damages(&whole) {
            let _ = fs::remove_dir_all(&victim);
            copy(original, &victim);
            match bytes {
                Some(bytes) => fs::write(victim.join(name), bytes).expect("a damaged file"),
                None => fs::remove_file(victim.join(name)).expect("a file"),
            }
            let outcome = open(&victim, options, expected);
            let may_be_shorter = has_tail && Some(&file) == newest.as_ref();
            let is_right = match outcome {
                Outcome::Shorter => may_be_shorter,
                Outcome::Silent(_) => false,
                _ => true,
            };
            assert!(
                is_right,
                "{} {how} ({}): {outcome:?}",
                name.display(),
                options.engine.unwrap_or_default().name()
            );
            *outcomes.entry(format!("{outcome:?}")).or_default() += 1;
        }
    }
    assert!(outcomes.contains_key("Refused"), "{outcomes:?}");
    // Cutting the newest segment in half looks like a torn tail.
    assert_eq!(outcomes.contains_key("Shorter"), has_tail, "{outcomes:?}");
}

fn hostile(engine: EngineKind) {
    // Engines' panics are caught. Do not print a hundred messages.
    if std::env::var("LOUD").is_err() {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let mut bench = filled(engine);
    bench.options.has_copies = true;
    let expected = bench.expected().clone();
    let parent = tempfile::tempdir().expect("a temporary directory");
    let killed = parent.path().join("killed");
    copy(&bench.path(), &killed);
    assert_eq!(open(&killed, bench.options, &expected), Outcome::Whole);
    fs::remove_dir_all(&killed).expect("the copy");
    copy(&bench.path(), &killed);
    damage_everything(&killed, bench.options, &expected, false);
    bench.close();
    damage_everything(&bench.path(), bench.options, &expected, true);
}

#[test]
fn damage_to_any_file_of_sled_is_noticed() {
    hostile(EngineKind::Sled);
}

#[test]
fn damage_to_any_file_of_memory_is_noticed() {
    hostile(EngineKind::Memory);
}

/// Damage that a running store meets is found, and mended at the next opening. The other engines have all of this in memory.
/// fjall takes a tree without one of its small files for the remains of an interrupted creation, and would delete it.
#[test]
fn no_missing_file_deletes_rows_that_nobody_else_has() {
    let mut bench = filled(EngineKind::Fjall);
    let original = bench.path();
    bench.close();
    let parent = tempfile::tempdir().expect("a temporary directory");
    let victim = parent.path().join("victim");
    let rows = |directory: &Path| -> u64 {
        let files = files_below(directory).into_iter();
        let tables = files.filter(|file| file.to_string_lossy().contains("/tables/"));
        tables.map(|file| fs::metadata(file).map_or(0, |table| table.len())).sum()
    };
    let before = rows(&original);
    for file in files_below(&original.join("engine")) {
        let name = file.strip_prefix(&original).expect("below it");
        let is_table = file.to_string_lossy().contains("/tables/");
        let gone = if is_table { fs::metadata(&file).map_or(0, |table| table.len()) } else { 0 };
        let _ = fs::remove_dir_all(&victim);
        copy(&original, &victim);
        fs::remove_file(victim.join(name)).expect("a file");
        drop(Store::open(
            &victim,
            Options { has_copies: false, ..bench.options },
            Watch::default().hooks(|_| ()),
        ));
        assert!(rows(&victim) + gone >= before, "without {}, rows were deleted", name.display());
    }
}

#[test]
fn damage_in_a_running_store_is_mended_by_opening_it_again() {
    let mut bench = Bench::new(EngineKind::Fjall);
    bench.options.has_copies = true;
    (0..2_000).for_each(|key| bench.put(&format!("key-{key}"), 400, false));
    // An open store soon has these few blocks in its cache, and would not meet the damage. Opening does not read them.
    bench.close();
    let files = files_below(&bench.path().join("engine"));
    let size = |file: &PathBuf| fs::metadata(file).map_or(0, |file| file.len());
    let largest = files.into_iter().max_by_key(size).expect("a file");
    let length = size(&largest);
    let file = fs::OpenOptions::new().read(true).write(true).open(largest).expect("a file");
    for part in 1..8 {
        let mut byte = [0];
        file.read_exact_at(&mut byte, length * part / 9).expect("a byte");
        file.write_all_at(&[byte[0] ^ 1], length * part / 9).expect("a byte");
    }
    bench.reopen();

    let expected = bench.expected().clone();
    let read = |bench: &Bench| {
        let right = |(key, (hash, value)): &(&Bytes, &(u64, Bytes))| {
            let stored = bench.store().get(&name(*hash, key)).ok().flatten();
            stored.inspect(|stored| assert_eq!(stored, value)).is_some()
        };
        expected.iter().filter(right).count()
    };
    let readable = read(&bench);
    assert!(readable < expected.len() && bench.store().ailment().is_some());
    let opened = bench.reopen_and_look();
    assert!(!opened.damaged.is_empty());
    bench.adopt(opened);
    bench.store().settle();
    // A block has ten rows, and reading in order fails one or two rows before a damaged one.
    let (all, left) = (expected.len(), read(&bench));
    assert!(
        (all - 12 * 7..=readable).contains(&left),
        "of {all} rows, {readable} could be read, and {left} are left"
    );
    let opened = bench.reopen_and_look();
    assert!(opened.damaged.is_empty() && opened.store.ailment().is_none(), "{:?}", opened.damaged);
}

/// A copied directory can be opened, and contains everything that was acknowledged before the copy. The other nodes notice
/// that there are two, because they remember the position of the original.
#[test]
fn a_copy_opens_beside_its_original() {
    for &engine in EngineKind::ALL {
        let mut bench = filled(engine);
        let then = bench.expected().clone();
        let parent = tempfile::tempdir().expect("a temporary directory");
        let copied = parent.path().join("copied");
        copy(&bench.path(), &copied);
        bench.put("key-1", 5, true);
        assert_eq!(open(&copied, bench.options, &then), Outcome::Whole);
        bench.check();
        assert!(bench.try_open().is_err(), "the original is open, and opens once");
    }
}

#[test]
fn damage_to_any_file_of_fjall_is_noticed() {
    hostile(EngineKind::Fjall);
}
