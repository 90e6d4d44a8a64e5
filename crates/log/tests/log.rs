//! The log alone: what was appended is there after a crash, in order, and damage is told from a torn tail.

use std::fs;
use std::path::{Path, PathBuf};

use gramme_log::{Log, OpenError};

fn replayed(path: &Path) -> Result<Vec<(u64, String)>, OpenError> {
    let mut records = Vec::new();
    let keep =
        |number, record: &[u8]| records.push((number, String::from_utf8(record.to_vec()).expect("text")));
    Log::open(path, keep).map(|_| records)
}

fn newest(path: &Path) -> PathBuf {
    let files = fs::read_dir(path).expect("a directory").map(|entry| entry.expect("an entry").path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max().expect("a file")
}

#[test]
fn threads_share_the_log_and_keep_their_order() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = Log::open(&path, |_, _| panic!("a new log is empty")).expect("a log");
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let log = &log;
            scope.spawn(move || {
                let mut last = 0;
                for at in 0..50 {
                    let number = log.append(format!("{thread} {at}").as_bytes()).expect("room on the disk");
                    assert!(number > last);
                    last = number;
                }
            });
        }
    });
    assert!(matches!(Log::open(&path, |_, _| ()), Err(OpenError::Locked(_))));
    drop(log);
    let records = replayed(&path).expect("its own log");
    assert!(records.iter().map(|(number, _)| *number).eq(1..=400));
    for thread in 0..8 {
        let own = records.iter().filter_map(|(_, record)| record.strip_prefix(&format!("{thread} ")));
        assert!(own.eq((0..50).map(|at| at.to_string()).collect::<Vec<_>>().iter().map(String::as_str)));
    }
}

/// Whatever the last write left behind: no record is wrong, none is missing in between, and appending goes on.
#[test]
fn a_torn_tail_is_dropped_and_damage_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let whole = directory.path().join("whole");
    let log = Log::open(&whole, |_, _| ()).expect("a log");
    for record in ["one", "two", "three"] {
        log.append(record.as_bytes()).expect("room on the disk");
    }
    drop(log);
    let bytes = fs::read(newest(&whole)).expect("readable");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") + 1;
    let all = ["one", "two", "three"];
    let path = directory.path().join("cut");
    for cut in 0..end {
        drop(Log::open(&path, |_, _| ()).expect("a log"));
        fs::write(newest(&path), &bytes[..cut]).expect("writable");
        match replayed(&path) {
            Ok(records) => {
                assert!(records.iter().map(|(_, record)| record).eq(&all[..records.len()]), "cut at {cut}");
                let log = Log::open(&path, |_, _| ()).expect("its own log");
                assert_eq!(log.append(b"next").ok(), Some(records.len() as u64 + 1));
            }
            Err(error) => panic!("cut at {cut}: {error}"),
        }
        fs::remove_dir_all(&path).expect("removable");
    }
    // The third record says that the first two were synced.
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

#[test]
fn what_is_forgotten_gives_its_space_back() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = Log::open(&path, |_, _| ()).expect("a log");
    let large = vec![b'x'; 12 << 20];
    let last = (0..6).map(|_| log.append(&large).expect("room on the disk")).last().expect("six");
    log.forget_through(last - 1).expect("removable");
    drop(log);
    let records = replayed(&path).expect("its own log");
    assert!(
        records.len() < 4 && records.last().is_some_and(|(number, _)| *number == last),
        "{}",
        records.len()
    );
    // Numbers go on, also after everything was forgotten.
    let log = Log::open(&path, |_, _| ()).expect("its own log");
    log.forget_through(last).expect("removable");
    assert_eq!(log.append(b"next").ok(), Some(last + 1));
}
