//! Tests of `Db`, which use only the stable API.

use std::collections::BTreeMap;
use std::env;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use gramme_storage::{Batch, Config, Db, Engine, Error, MAX_BATCH_BYTES, MAX_KEY_BYTES, Scan};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// The variable that makes a test run as the child process of itself, and names the child's directory.
const CHILD_DIRECTORY: &str = "GRAMME_TEST_DB_DIRECTORY";

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn for_each_engine(test: impl Fn(Config, &Path)) {
    for engine in [Engine::Lsm, Engine::Sled] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        test(Config::default().engine(engine), &directory.path().join("db"));
    }
}

fn rows(scan: Scan<'_>) -> Rows {
    scan.collect::<Result<_, _>>().expect("a scan")
}

#[test]
fn random_changes_match_a_map_across_checkpoints_and_reopens() {
    for_each_engine(|config, path| {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let random_key = |rng: &mut ChaCha8Rng| -> Vec<u8> {
            (0..rng.random_range(0..7)).map(|_| [0, b'a', 0xfe, 0xff][rng.random_range(0..4)]).collect()
        };
        let mut model = BTreeMap::new();
        for round in 0..8 {
            let db = config.open(path).expect("the database has lost nothing");
            let mut batch = Batch::default();
            for _ in 0..400 {
                let key = random_key(&mut rng);
                let value = vec![rng.random::<u8>(); [0, 10, 10, 9_000][rng.random_range(0..4)]];
                batch = if rng.random_ratio(1, 4) {
                    model.remove(&key);
                    batch.delete(key)
                } else {
                    model.insert(key.clone(), value.clone());
                    batch.put(key, value)
                };
            }
            db.write(batch).expect("a write");
            if round % 2 == 0 {
                db.checkpoint();
            }
            assert_eq!(rows(db.scan("")), Rows::from_iter(model.clone()));
            for _ in 0..50 {
                let key = random_key(&mut rng);
                let prefix = &random_key(&mut rng)[..];
                let prefix = &prefix[..prefix.len().min(2)];
                assert_eq!(db.get(&key).expect("a read").as_ref(), model.get(&key));
                let matching = || {
                    model
                        .iter()
                        .filter(|(other, _)| other.starts_with(prefix))
                        .map(|(k, v)| (k.clone(), v.clone()))
                };
                let later = matching().filter(|(other, _)| *other > key);
                assert_eq!(rows(db.scan(prefix).after(&key)), Rows::from_iter(later));
                let earlier = matching().rev().filter(|(other, _)| *other < key);
                assert_eq!(rows(db.scan(prefix).reversed().after(&key)), Rows::from_iter(earlier));
            }
        }
    });
}

#[test]
fn concurrent_writes_to_same_keys_keep_database_consistent() {
    for_each_engine(|config, path| {
        let db = config.open(path).expect("a database");
        std::thread::scope(|scope| {
            for thread in 0..8_u8 {
                let db = &db;
                scope.spawn(move || {
                    for number in 0..40_u8 {
                        let batch = Batch::default().put("a", [thread, number]).put("b", [thread, number]);
                        db.write(if number % 3 == 0 { batch.delete("c") } else { batch.put("c", [thread]) })
                            .expect("a write");
                    }
                });
            }
        });
        db.checkpoint();
        drop(db);
        let db = config.open(path).expect("the digest matches the rows");
        assert!(db.get("a").expect("a read").is_some_and(|a| Some(a) == db.get("b").expect("a read")));
    });
}

#[test]
fn oversized_write_changes_nothing() {
    for_each_engine(|config, path| {
        let db = config.open(path).expect("a database");
        let longest = vec![1; MAX_KEY_BYTES];
        db.put(&longest, [7; 9_000]).expect("a write");
        db.checkpoint();
        for batch in [
            Batch::default().delete(vec![1; MAX_KEY_BYTES + 1]),
            Batch::default().put("k", vec![0; MAX_BATCH_BYTES]),
        ] {
            assert!(matches!(db.write(batch.put("other", "v")), Err(Error::TooLarge)));
        }
        assert_eq!(rows(db.scan("")), [(longest, vec![7; 9_000])]);
    });
}

#[test]
fn open_refuses_directories_that_it_cannot_use() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let own_file = directory.path().join("log/today");
    std::fs::create_dir(directory.path().join("log")).expect("a directory");
    std::fs::write(&own_file, "text").expect("a file");
    assert!(matches!(Db::open(directory.path()), Err(Error::NotADatabase(_))));
    assert!(own_file.exists());

    let path = directory.path().join("db");
    let db = Config::default().engine(Engine::Sled).open(&path).expect("a database");
    assert!(matches!(Db::open(&path), Err(Error::Locked(_))));
    drop(db);
    assert!(matches!(Config::default().engine(Engine::Lsm).open(&path), Err(Error::OtherEngine(_))));
    Db::open(&path).expect("the database keeps its engine");
}

#[test]
fn damage_is_reported_until_its_loss_is_accepted() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path();
    let db = Db::open(path).expect("a database");
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let batch = (0..5_000_u32)
        .fold(Batch::default(), |batch, key| batch.put(key.to_be_bytes(), rng.random::<[u8; 32]>()));
    db.write(batch).expect("a write");
    db.checkpoint();
    drop(db);
    let tables = path
        .join("engine/tables")
        .read_dir()
        .expect("the tables")
        .map(|entry| entry.expect("a table").path());
    let table = tables.max_by_key(|table| table.metadata().expect("a size").len()).expect("a table");
    let mut bytes = std::fs::read(&table).expect("a table");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).expect("a table");

    let db = Db::open(path).expect("the damage is not known yet");
    assert!(matches!(db.scan("").last(), Some(Err(Error::Corrupt { .. }))));
    drop(db);
    for _ in 0..2 {
        assert!(matches!(Db::open(path), Err(Error::DataLost(_))));
    }
    drop(Config::default().accept_data_loss().open(path).expect("the rest"));
    let remaining = rows(Db::open(path).expect("the loss is accepted").scan("")).len();
    assert!((4_000..5_000).contains(&remaining), "{remaining}");
}

#[test]
fn damage_with_sled_is_reported_until_its_loss_is_accepted() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path();
    let db = Config::default().engine(Engine::Sled).open(path).expect("a database");
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let written: BTreeMap<Vec<u8>, Vec<u8>> =
        (0..500_u32).map(|key| (key.to_be_bytes().to_vec(), rng.random::<[u8; 32]>().to_vec())).collect();
    db.write(written.iter().fold(Batch::default(), |batch, (key, value)| batch.put(key, value)))
        .expect("a write");
    db.checkpoint();
    drop(db);
    // sled may have several copies of the row.
    let (damaged_key, value) = written.iter().nth(250).expect("a row");
    let file = path.join("engine/db");
    let mut bytes = std::fs::read(&file).expect("sled's file");
    let offsets: Vec<usize> = memchr::memmem::find_iter(&bytes, value).collect();
    assert!(!offsets.is_empty());
    for offset in offsets {
        bytes[offset] ^= 1;
    }
    std::fs::write(&file, bytes).expect("sled's file");

    for _ in 0..2 {
        let opened = Db::open(path);
        assert!(matches!(opened, Err(Error::DataLost(_))), "{:?}", opened.err());
    }
    drop(Config::default().accept_data_loss().open(path).expect("the rest"));
    let db = Db::open(path).expect("the loss is accepted");
    assert!(
        rows(db.scan("")).iter().all(|(key, value)| key != damaged_key && written.get(key) == Some(value))
    );
    db.put(damaged_key, "new").expect("a write");
}

/// Returns the program and the arguments that run only the current test.
fn current_test() -> Vec<String> {
    let program = env::current_exe().expect("this test").display().to_string();
    let name = std::thread::current().name().expect("the name of this test").to_owned();
    vec![program, "--exact".to_owned(), name, "--nocapture".to_owned()]
}

/// Returns the number of the last batch that [`write_until_killed`] has stored.
fn last_batch(db: &Db) -> u64 {
    db.get("last").expect("a read").map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().expect("a number")))
}

/// Writes batches that each add a key and delete an older one, and prints their numbers. Checkpoints run meanwhile.
fn write_until_killed(db: &Db) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            loop {
                db.checkpoint();
            }
        });
        for number in last_batch(db) + 1..=u64::MAX {
            let batch = Batch::default()
                .put("last", number.to_be_bytes())
                .put(numbered_key(number), numbered_value(number));
            let written = db.write(batch.delete(numbered_key(number.saturating_sub(10))));
            if written.is_err() || writeln!(std::io::stdout(), "ack {number}").is_err() {
                // A panic would wait for the other thread.
                std::process::exit(1);
            }
        }
    });
}

fn numbered_key(number: u64) -> Vec<u8> {
    format!("row-{number:020}").into_bytes()
}

/// Returns a value that is large enough to be stored in chunks.
fn numbered_value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(1_000)
}

#[test]
fn killed_process_loses_no_acknowledged_batch_and_leaves_no_partial_one() {
    if let Some(path) = env::var_os(CHILD_DIRECTORY) {
        return write_until_killed(&Db::open(path).expect("a database"));
    }
    for_each_engine(|config, path| {
        drop(config.open(path).expect("a database"));
        for acks in [1, 7, 30, 13] {
            let test = current_test();
            let mut command = Command::new(&test[0]);
            command.args(&test[1..]).env(CHILD_DIRECTORY, path).stdout(Stdio::piped());
            let mut child = command.spawn().expect("the writer");
            let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
            let mut numbers = lines.filter_map(|line| line.split_once("ack ")?.1.parse::<u64>().ok());
            let awaited = numbers.nth(acks - 1);
            child.kill().expect("a signal");
            child.wait().expect("an exit");
            let acknowledged = numbers.fold(awaited.expect("the writer is alive"), u64::max);

            let db = config.open(path).expect("the database has lost nothing");
            let last = last_batch(&db);
            assert!(last >= acknowledged, "{last} < {acknowledged}");
            let expected = (last.saturating_sub(10) + 1..=last)
                .map(|number| (numbered_key(number), numbered_value(number)));
            assert!(rows(db.scan("row-")) == Rows::from_iter(expected), "batch {last} is incomplete");
        }
    });
}

/// The test runs itself in a mount namespace, where its directory is a file system of 32 MiB.
#[cfg(target_os = "linux")]
#[test]
fn write_that_fills_disk_fails_and_changes_nothing() {
    let Some(disk) = env::var_os(CHILD_DIRECTORY) else {
        const SCRIPT: &str = r#"mount -t tmpfs -o size=32m,mode=700 none "$0" && exec "$@""#;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--mount", "sh", "-c", SCRIPT])
            .arg(directory.path())
            .args(current_test());
        assert!(command.env(CHILD_DIRECTORY, directory.path()).status().expect("unshare").success());
        return;
    };
    for engine in [Engine::Lsm, Engine::Sled] {
        let path = Path::new(&disk).join("db");
        let db = Config::default().engine(engine).open(&path).expect("a database");
        db.put("kept", "old").expect("a write");
        let kept = [(b"kept".to_vec(), b"old".to_vec())];
        // There is no sign of a full disk before this write.
        let too_large = Batch::default().put("kept", "new").put("large", vec![7; 40 << 20]);
        assert!(matches!(db.write(too_large), Err(Error::DiskFull)));
        assert!(matches!(db.put("later", "v"), Err(Error::DiskFull)));
        assert_eq!(rows(db.scan("")), kept);
        drop(db);

        let db = Db::open(&path).expect("the database has lost nothing");
        assert_eq!(rows(db.scan("")), kept);
        db.put("later", "v").expect("a write");
        drop(db);
        std::fs::remove_dir_all(path).expect("space for the next engine");
    }
}
