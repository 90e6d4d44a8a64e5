//! Tests that `Log` keeps appended records in order across crashes and distinguishes corruption from a torn
//! tail.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use gramme_log::{AppendError, Log, OpenError};

fn open(path: &Path) -> Result<Log<Vec<String>>, OpenError> {
    Log::open(path, |all: &mut Vec<_>, record| all.push(String::from_utf8(record.to_vec()).expect("text")))
}

fn replayed(path: &Path) -> Result<Vec<String>, OpenError> {
    Ok(open(path)?.read(Vec::clone))
}

fn segment_files(path: &Path) -> Vec<PathBuf> {
    let segment_files =
        fs::read_dir(path).expect("read directory").map(|entry| entry.expect("read directory entry").path());
    let mut segment_files: Vec<_> =
        segment_files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    segment_files.sort();
    segment_files
}

fn newest_segment(path: &Path) -> PathBuf {
    segment_files(path).pop().expect("at least one segment")
}

#[test]
fn concurrent_appends_have_same_order_in_memory_and_on_disk() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let path = directory.path().join("log");
    let log = open(&path).expect("open log");
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let log = &log;
            scope.spawn(move || {
                for at in 0..50 {
                    let record = format!("{thread} {at}");
                    log.append(&record).expect("append");
                    assert!(log.read(|all| all.contains(&record)));
                    if at == 5 * thread {
                        log.compact(|all| all.iter().cloned().map(Vec::from).collect()).expect("compact");
                    }
                }
            });
        }
    });
    assert!(matches!(open(&path), Err(OpenError::Locked(_))));
    let records = log.read(Vec::clone);
    drop(log);
    assert_eq!(replayed(&path).expect("replay log"), records);
    for thread in 0..8 {
        let own = records.iter().filter_map(|record| record.strip_prefix(&format!("{thread} ")));
        assert!(own.eq((0..50).map(|at| at.to_string()).collect::<Vec<_>>().iter().map(String::as_str)));
    }
}

fn open_queue(path: &Path) -> Log<VecDeque<Vec<u8>>, Option<Vec<u8>>> {
    let apply = |jobs: &mut VecDeque<Vec<u8>>, record: &[u8]| match record {
        b"take" => jobs.pop_front(),
        job => {
            jobs.push_back(job.to_vec());
            None
        }
    };
    Log::open(path, apply).expect("open log")
}

#[test]
fn eight_workers_take_each_job_exactly_once() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let log = open_queue(&directory.path().join("log"));
    let jobs: Vec<_> = (0..400).map(|job| format!("job {job:03}").into_bytes()).collect();
    log.append_all(&jobs).expect("append");
    let work = || std::iter::from_fn(|| log.append("take").expect("append")).collect::<Vec<_>>();
    let mut taken: Vec<_> = std::thread::scope(|scope| {
        let workers = [(); 8].map(|()| scope.spawn(work));
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker")).collect()
    });
    taken.sort();
    assert_eq!(taken, jobs);
}

#[test]
fn taken_job_is_not_returned_again_after_reopening() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let path = directory.path().join("log");
    let results = open_queue(&path).append_all(["one", "two", "take"]);
    assert_eq!(results, Ok(vec![None, None, Some(b"one".to_vec())]));
    assert_eq!(open_queue(&path).append_all(["take", "take"]), Ok(vec![Some(b"two".to_vec()), None]));
}

/// Follows the README's advice for running each job at least once. Each job is one byte.
#[test]
fn unfinished_job_is_taken_again_after_requeue() {
    #[derive(Default)]
    struct Jobs {
        queued: VecDeque<u8>,
        running: Vec<u8>,
    }
    let apply = |jobs: &mut Jobs, record: &[u8]| {
        match record {
            b"take" => return jobs.queued.pop_front().inspect(|job| jobs.running.push(*job)),
            b"requeue" => jobs.queued.extend(jobs.running.drain(..)),
            [b'-', done] => jobs.running.retain(|job| job != done),
            added => jobs.queued.extend(added),
        }
        None
    };
    let directory = tempfile::tempdir().expect("create temporary directory");
    let open = || Log::open(directory.path().join("log"), apply).expect("open log");
    open().append_all(["a", "b", "take", "take", "-a"]).expect("append");
    assert_eq!(open().append_all(["requeue", "take", "take"]), Ok(vec![None, Some(b'b'), None]));
}

/// Truncating the log at any byte leaves a prefix of whole batches, and the log still accepts appends.
#[test]
fn torn_tail_is_dropped_and_corruption_is_reported() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let intact = directory.path().join("whole");
    let log = open(&intact).expect("open log");
    for records in [&["one"][..], &["two", "three"], &["four"]] {
        log.append_all(records).expect("append");
    }
    drop(log);
    let bytes = fs::read(newest_segment(&intact)).expect("readable");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") + 1;
    let all = ["one", "two", "three", "four"];
    let path = directory.path().join("cut");
    for length in 0..end {
        drop(open(&path).expect("open log"));
        fs::write(newest_segment(&path), &bytes[..length]).expect("writable");
        // Simulate a crash while the log was first opened.
        fs::write(path.join("LOCK"), "").expect("writable");
        let records = replayed(&path).unwrap_or_else(|error| panic!("truncated at {length}: {error}"));
        assert!(records == all[..records.len()] && records.len() != 2, "truncated at {length}");
        open(&path).expect("reopen log").append("next").expect("append");
        assert_eq!(replayed(&path).expect("replay log").len(), records.len() + 1);
        fs::remove_dir_all(&path).expect("removable");
    }
    fs::write(intact.join("db.log"), "another program's").expect("writable");
    assert_eq!(replayed(&intact).expect("replay log"), all);
    fs::remove_file(intact.join("db.log")).expect("removable");
    // Later frames record that the first frame was synced.
    let at = bytes.windows(3).position(|part| part == b"one").expect("find record");
    let mut corrupt = bytes.clone();
    corrupt[at] ^= 1;
    fs::write(newest_segment(&intact), corrupt).expect("writable");
    assert!(matches!(replayed(&intact), Err(OpenError::Corrupt { .. })));
    // A zeroed first sector must not be mistaken for a log that was never initialized.
    let mut corrupt = bytes;
    corrupt[..64].fill(0);
    fs::write(newest_segment(&intact), corrupt).expect("writable");
    assert!(matches!(replayed(&intact), Err(OpenError::Corrupt { .. })));
}

/// The state is a sum, which exposes any record that is applied twice or skipped.
#[test]
fn compaction_frees_space_and_survives_crash_at_any_point() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let path = directory.path().join("log");
    let backup_dir = directory.path();
    let open = || Log::open(&path, |sum: &mut u8, record| *sum += record[0]);
    let sum = || open().map(|log| log.read(|sum| *sum));
    let log = open().expect("open log");
    for record in [vec![1; 33 << 20], vec![2]] {
        log.append(record).expect("append");
    }
    let old: Vec<_> =
        segment_files(&path).into_iter().zip([backup_dir.join("first"), backup_dir.join("second")]).collect();
    for (file, link) in &old {
        fs::hard_link(file, link).expect("create hard link");
    }
    log.compact(|sum| vec![vec![*sum]]).expect("compact");
    drop(log);
    assert_eq!((old.len(), segment_files(&path).len(), sum().ok()), (2, 1, Some(3)));

    let intact = fs::read(newest_segment(&path)).expect("readable");
    let mut corrupt = intact.clone();
    corrupt[intact.windows(6).position(|part| part == [2, 1, 0, 0, 0, 3]).expect("find snapshot") + 5] ^= 4;
    for corrupt in [&corrupt, &intact[..intact.len() / 2]] {
        fs::write(newest_segment(&path), corrupt).expect("writable");
        assert!(matches!(sum(), Err(OpenError::Corrupt { .. })));
        assert_eq!(
            fs::read(newest_segment(&path)).expect("readable"),
            corrupt,
            "the corrupt segment must be left unchanged for manual repair"
        );
    }

    fs::write(newest_segment(&path), &intact).expect("writable");
    for (file, link) in old.iter().rev() {
        fs::hard_link(link, file).expect("create hard link");
        assert_eq!(sum().ok(), Some(3), "crash before {} was deleted", file.display());
    }
    fs::write(newest_segment(&path), &intact[..intact.len() / 2]).expect("writable");
    assert_eq!(sum().ok(), Some(3), "crash before the snapshot was written");
    fs::remove_file(&old[0].0).expect("removable");
    assert!(matches!(sum(), Err(OpenError::Corrupt { .. })), "the first segment is missing");
    segment_files(&path).into_iter().try_for_each(fs::remove_file).expect("removable");
    assert!(matches!(sum(), Err(OpenError::Corrupt { .. })), "all segments are missing");
}

#[test]
fn panic_in_apply_poisons_log_without_blocking_other_threads() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let log = open(&directory.path().join("log")).expect("open log");
    assert!(
        std::thread::scope(|scope| scope.spawn(|| log.append([0xff])).join().is_err()),
        "`apply` must panic on invalid UTF-8"
    );
    assert_eq!(log.append("next"), Err(AppendError::Poisoned));
    assert!(
        std::thread::scope(|scope| scope.spawn(|| log.read(Vec::len)).join().is_err()),
        "reading a partially updated state must panic"
    );
}

#[test]
fn newer_segment_is_not_corruption() {
    let directory = tempfile::tempdir().expect("create temporary directory");
    let path = directory.path().join("log");
    open(&path).expect("create log").append("one").expect("append");
    let segment = newest_segment(&path);
    let mut bytes = fs::read(&segment).expect("readable");
    bytes[7] += 1;
    fs::write(&segment, &bytes).expect("writable");
    assert!(matches!(replayed(&path), Err(OpenError::Corrupt { .. })), "the checksum is invalid");
    let checksum = crc32fast::hash(&bytes[..40]);
    bytes[40..44].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&segment, &bytes).expect("writable");
    assert!(matches!(replayed(&path), Err(OpenError::NewerFormat(_))));
    assert_eq!(fs::read(&segment).expect("readable"), bytes);
}
