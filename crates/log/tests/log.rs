//! The log alone: what was appended is there after a crash, in order, and damage is told from a torn tail.

use std::fs;
use std::path::{Path, PathBuf};

use gramme_log::{AppendError, Log, OpenError};

fn open(path: &Path) -> Result<Log<Vec<String>>, OpenError> {
    Log::open(path, |all: &mut Vec<_>, record| all.push(String::from_utf8(record.to_vec()).expect("text")))
}

fn replayed(path: &Path) -> Result<Vec<String>, OpenError> {
    Ok(open(path)?.read(Vec::clone))
}

fn files(path: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(path).expect("a directory").map(|entry| entry.expect("an entry").path());
    let mut files: Vec<_> = files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    files.sort();
    files
}

fn newest(path: &Path) -> PathBuf {
    files(path).pop().expect("a file")
}

#[test]
fn memory_and_disk_have_one_order_whatever_threads_do() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = open(&path).expect("a log");
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let log = &log;
            scope.spawn(move || {
                for at in 0..50 {
                    let record = format!("{thread} {at}");
                    log.append(&record).expect("room on the disk");
                    assert!(log.read(|all| all.contains(&record)));
                    if at == 5 * thread {
                        log.compact(|all| all.iter().cloned().map(Vec::from).collect())
                            .expect("room on the disk");
                    }
                }
            });
        }
    });
    assert!(matches!(open(&path), Err(OpenError::Locked(_))));
    let records = log.read(Vec::clone);
    drop(log);
    assert_eq!(replayed(&path).expect("its own log"), records);
    for thread in 0..8 {
        let own = records.iter().filter_map(|record| record.strip_prefix(&format!("{thread} ")));
        assert!(own.eq((0..50).map(|at| at.to_string()).collect::<Vec<_>>().iter().map(String::as_str)));
    }
}

/// Whatever the last write left behind: no record is wrong, none is missing in between, and appending goes on.
#[test]
fn a_torn_tail_is_dropped_and_damage_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let whole = directory.path().join("whole");
    let log = open(&whole).expect("a log");
    for records in [&["one"][..], &["two", "three"], &["four"]] {
        log.append_all(records).expect("room on the disk");
    }
    drop(log);
    let bytes = fs::read(newest(&whole)).expect("readable");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") + 1;
    let all = ["one", "two", "three", "four"];
    let path = directory.path().join("cut");
    for cut in 0..end {
        drop(open(&path).expect("a log"));
        fs::write(newest(&path), &bytes[..cut]).expect("writable");
        // As after a crash in the first opening.
        fs::write(path.join("LOCK"), "").expect("writable");
        let records = replayed(&path).unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
        assert!(records == all[..records.len()] && records.len() != 2, "cut at {cut}");
        open(&path).expect("its own log").append("next").expect("room on the disk");
        assert_eq!(replayed(&path).expect("its own log").len(), records.len() + 1);
        fs::remove_dir_all(&path).expect("removable");
    }
    fs::write(whole.join("db.log"), "another program's").expect("writable");
    assert_eq!(replayed(&whole).expect("its own log"), all);
    fs::remove_file(whole.join("db.log")).expect("removable");
    // Later frames say that the first one was synced.
    let at = bytes.windows(3).position(|part| part == b"one").expect("the record");
    let mut damaged = bytes.clone();
    damaged[at] ^= 1;
    fs::write(newest(&whole), damaged).expect("writable");
    assert!(matches!(replayed(&whole), Err(OpenError::Damaged { .. })));
    // A lost first sector is no log that has not begun.
    let mut damaged = bytes;
    damaged[..64].fill(0);
    fs::write(newest(&whole), damaged).expect("writable");
    assert!(matches!(replayed(&whole), Err(OpenError::Damaged { .. })));
}

/// A sum would show any record that is applied twice, or not at all.
#[test]
fn a_compaction_gives_space_back_and_may_be_cut_off_anywhere() {
    let directory = tempfile::tempdir().expect("a directory");
    let (path, kept) = (directory.path().join("log"), directory.path());
    let open = || Log::open(&path, |sum: &mut u8, record| *sum += record[0]);
    let sum = || open().map(|log| log.read(|sum| *sum));
    let log = open().expect("a log");
    for record in [vec![1; 33 << 20], vec![2]] {
        log.append(record).expect("room on the disk");
    }
    let old: Vec<_> = files(&path).into_iter().zip([kept.join("first"), kept.join("second")]).collect();
    old.iter().for_each(|(file, link)| fs::hard_link(file, link).expect("a link"));
    log.compact(|sum| vec![vec![*sum]]).expect("room on the disk");
    drop(log);
    assert_eq!((old.len(), files(&path).len(), sum().ok()), (2, 1, Some(3)));

    let whole = fs::read(newest(&path)).expect("readable");
    let mut damaged = whole.clone();
    damaged[whole.windows(6).position(|part| part == [2, 1, 0, 0, 0, 3]).expect("the snapshot") + 5] ^= 4;
    for damaged in [&damaged, &whole[..whole.len() / 2]] {
        fs::write(newest(&path), damaged).expect("writable");
        assert!(matches!(sum(), Err(OpenError::Damaged { .. })));
        assert_eq!(fs::read(newest(&path)).expect("readable"), damaged, "it is left for whoever can mend it");
    }

    fs::write(newest(&path), &whole).expect("writable");
    for (file, link) in old.iter().rev() {
        fs::hard_link(link, file).expect("a link");
        assert_eq!(sum().ok(), Some(3), "{} was not deleted yet", file.display());
    }
    fs::write(newest(&path), &whole[..whole.len() / 2]).expect("writable");
    assert_eq!(sum().ok(), Some(3), "the snapshot was not written yet");
    fs::remove_file(&old[0].0).expect("removable");
    assert!(matches!(sum(), Err(OpenError::Damaged { .. })), "the beginning is lost");
    files(&path).into_iter().try_for_each(fs::remove_file).expect("removable");
    assert!(matches!(sum(), Err(OpenError::Damaged { .. })), "everything is lost");
}

#[test]
fn nobody_waits_for_a_thread_that_has_panicked() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = open(&directory.path().join("log")).expect("a log");
    assert!(std::thread::scope(|scope| scope.spawn(|| log.append([0xff])).join().is_err()), "it is no text");
    assert_eq!(log.append("next"), Err(AppendError::Final));
    assert!(std::thread::scope(|scope| scope.spawn(|| log.read(Vec::len)).join().is_err()), "half a state");
}
