//! Tests of `Db`, which use only the stable API.

use std::collections::BTreeMap;
use std::path::Path;

use gramme_storage::{Batch, Config, Db, Engine, Error, MAX_BATCH_BYTES, MAX_KEY_BYTES, Scan};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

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
