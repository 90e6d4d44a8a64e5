//! Tests increments, retention, encryption and damage, with a map in place of a cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use age::secrecy::ExposeSecret;
use bytes::Bytes;
use gramme_admin::rows::Row;
use gramme_backup::{
    Base, Cluster, Gaps, Identities, IndexKey, LaneOutput, Location, Manifest, ReadClaim, Reader, Recipient,
    Settings, Writer, remove_expired,
};
use gramme_object::Key;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

const DAY: Duration = Duration::from_secs(86_400);
const LEAF_SHIFT: u32 = 54;

/// The values of a cluster, by key.
type Data = BTreeMap<String, Bytes>;

struct Fixture {
    directory: tempfile::TempDir,
    location: Location,
    recipients: Vec<Recipient>,
    /// The age that the next backup is given.
    age: Duration,
    random: ChaCha8Rng,
    data: Data,
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).expect("a later time").as_millis() as u64
}

fn digest(bytes: &[u8]) -> u128 {
    u128::from_le_bytes(*blake3::hash(bytes).as_bytes().first_chunk().expect("32 bytes"))
}

impl Fixture {
    fn new(keys: usize) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let location = Location::create(directory.path().to_str().expect("UTF-8")).expect("a location");
        let random = ChaCha8Rng::seed_from_u64(1);
        let data = Data::new();
        let mut fixture = Self { directory, location, recipients: Vec::new(), age: 400 * DAY, random, data };
        fixture.write(0..keys);
        fixture
    }

    fn write(&mut self, keys: impl IntoIterator<Item = usize>) {
        for key in keys {
            let value = format!("secret value {:x}", self.random.random::<u128>());
            self.data.insert(format!("secret-key-{key}"), value.into());
        }
    }

    /// Generates a key pair, and encrypts later backups to it.
    #[expect(deprecated, reason = "most versions of `age-keygen` generate only X25519 keys")]
    fn encrypt(&mut self) -> Identities {
        let identity = age::x25519::Identity::generate();
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(file.path(), format!("\u{feff}{} \r\n", identity.to_string().expose_secret()))
            .expect("written");
        self.recipients = vec![identity.to_public().to_string().parse().expect("a recipient")];
        Identities::read(file.path()).expect("an identity")
    }

    fn now_ms(&self) -> u64 {
        unix_ms(SystemTime::now() - self.age)
    }

    fn begin(&self, cluster: &str) -> anyhow::Result<Writer<'_>> {
        let cluster = Cluster { name: cluster.to_owned(), id: cluster.to_owned() };
        Writer::begin(
            &self.location,
            cluster,
            self.now_ms(),
            self.recipients.clone(),
            IndexKey([7; 32]),
            Base::Newest,
        )
    }

    /// Copies the data as `gramme backup` does. Also returns the number of rows that it had to read.
    fn copy(&self, writer: &Writer<'_>) -> (Vec<LaneOutput>, usize) {
        let mut leaves: BTreeMap<u64, Vec<(Row, u128)>> = BTreeMap::new();
        for (name, value) in &self.data {
            let hash = digest(name.as_bytes()) as u64;
            let key = Key::new("default", "b", name).expect("a key");
            let digest = digest(&[name.as_bytes(), value].concat());
            leaves
                .entry(hash >> LEAF_SHIFT)
                .or_default()
                .push((Row { hash, key, object: value.clone() }, digest));
        }
        let mut outputs = Vec::new();
        let mut read = 0;
        for mut lane in writer.lanes() {
            for (leaf, rows) in
                leaves.range_mut(lane.hashes().start() >> LEAF_SHIFT..=lane.hashes().end() >> LEAF_SHIFT)
            {
                let hashes = leaf << LEAF_SHIFT..=leaf << LEAF_SHIFT | ((1 << LEAF_SHIFT) - 1);
                lane.advance(hashes.clone());
                let sum = rows.iter().map(|(_, digest)| *digest).fold(0, u128::wrapping_add);
                if !lane.keep_leaf(hashes, rows.len() as u64, sum) {
                    rows.sort_by_key(|(row, _)| row.hash);
                    for (row, digest) in rows.iter() {
                        lane.add(row, *digest).expect("added");
                    }
                    read += rows.len();
                }
            }
            outputs.push(lane.finish().expect("finished"));
        }
        (outputs, read)
    }

    fn commit(&self, writer: Writer<'_>, lanes: Vec<LaneOutput>, gaps: Gaps) -> anyhow::Result<Manifest> {
        writer.commit(lanes, &Settings::default(), gaps, 1, self.now_ms())
    }

    /// Takes a backup, one day after the previous one.
    fn back_up_with(&mut self, gaps: Gaps) -> Manifest {
        self.age -= DAY;
        let writer = self.begin("shop").expect("begun");
        let (lanes, _) = self.copy(&writer);
        self.commit(writer, lanes, gaps).expect("committed")
    }

    fn back_up(&mut self) -> Manifest {
        self.back_up_with(Gaps::default())
    }

    fn files(&self, directory: &str, extension: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.directory.path().join(directory)).expect("a directory").flatten();
        files.map(|file| file.path()).filter(|path| path.to_string_lossy().ends_with(extension)).collect()
    }

    fn read(&self, manifest: &Manifest) -> Data {
        read(&self.location, manifest, &Identities::default()).expect("an intact backup")
    }
}

fn read(location: &Location, manifest: &Manifest, identities: &Identities) -> anyhow::Result<Data> {
    let reader = Reader::open(location, location.manifest(&manifest.name)?, identities)?;
    let mut data = Data::new();
    reader.settings()?;
    for pack in reader.packs() {
        reader.verify(pack)?;
        for row in reader.rows(pack) {
            let Row { key, object, .. } = row?;
            assert!(
                data.insert(String::from_utf8(key.key().to_vec())?, object).is_none(),
                "{key} is duplicated"
            );
        }
    }
    assert_eq!(data.len() as u64, manifest.keys);
    Ok(data)
}

fn flip_bit(path: &Path, at: usize) {
    let mut bytes = fs::read(path).expect("a file");
    bytes[at] ^= 1;
    fs::write(path, bytes).expect("written");
}

#[test]
fn increment_stores_only_changed_rows() {
    let mut fixture = Fixture::new(20_000);
    let identities = fixture.encrypt();
    let full = fixture.back_up();
    let writer = fixture.begin("shop").expect("begun");
    assert_eq!(fixture.copy(&writer).1, 0, "unchanged leaves are not read");
    drop(writer);
    fixture.write(0..400);
    let increment = fixture.back_up();
    assert!(increment.added_bytes * 10 <= full.bytes, "{} of {}", increment.added_bytes, full.bytes);
    assert_eq!(read(&fixture.location, &increment, &identities).expect("intact"), fixture.data);
}

/// Every retained backup keeps its contents, and the number and size of the files level off.
#[test]
fn long_history_stays_readable_and_bounded() {
    let mut fixture = Fixture::new(2_000);
    let mut history = BTreeMap::new();
    let full = fixture.back_up();
    for day in 0..gramme_base::test_size!(quick: 6, full: 100) {
        let changed: Vec<usize> = (0..20).map(|_| fixture.random.random_range(0..2_100)).collect();
        fixture.write(changed);
        fixture.data.remove(&format!("secret-key-{}", day * 7));
        let manifest = fixture.back_up();
        assert!(manifest.added_bytes * 4 < full.bytes, "day {day}: {manifest:?}");
        for name in remove_expired(&fixture.location, &manifest, 3 * DAY + DAY / 2).expect("removed") {
            history.remove(&name);
        }
        history.insert(manifest.name.clone(), (manifest, fixture.data.clone()));
    }
    // Four are within the period, and one has the state at its beginning.
    assert_eq!(fixture.location.names().expect("listed").len(), 5);
    for (manifest, data) in history.values() {
        assert_eq!(fixture.read(manifest), *data);
    }
    // The oldest backup reuses up to 32 generations, and each of the five adds one, which has a pack for each of four lanes.
    let packs = fixture.files("data", ".rows").len();
    assert!(packs <= (32 + 5) * 4, "{packs}");
    assert_eq!(fixture.files("data", ".catalog").len(), 5);
}

/// A backup holds one index of each generation in memory.
#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn growing_data_has_bounded_generations() {
    let mut fixture = Fixture::new(0);
    let manifests = (0..60).map(|day| {
        fixture.write(day * 40..(day + 1) * 40);
        fixture.back_up()
    });
    let newest = manifests.last().expect("a backup");
    let none = Identities::default();
    assert_eq!(fixture.read(&newest), fixture.data);
    let reader = Reader::open(&fixture.location, newest, &none).expect("opened");
    let generations = reader.packs().iter().filter_map(|pack| Some(pack.name().rsplit_once('-')?.0));
    assert!(generations.collect::<std::collections::BTreeSet<_>>().len() <= 33);
}

#[test]
fn backup_from_future_is_not_base() {
    let mut fixture = Fixture::new(500);
    fixture.age = 2 * DAY;
    fixture.back_up();
    fixture.age = 400 * DAY;
    fixture.write(0..500);
    fixture.back_up();
    assert_eq!(fixture.copy(&fixture.begin("shop").expect("begun")).1, 0);
}

#[test]
fn large_rows_span_several_packs() {
    let mut fixture = Fixture::new(100);
    let large = |byte| Bytes::from(vec![byte; 9 << 20]);
    fixture.data.extend((0..12).map(|key| (format!("large-{key}"), large(0))));
    let first = fixture.back_up();
    assert!(fixture.files("data", ".rows").len() > 4 && first.bytes < 1 << 20, "{first:?}");
    fixture.data.insert("large-3".to_owned(), large(1));
    let second = fixture.back_up();
    assert!(fixture.read(&second) == fixture.data);
}

#[test]
fn incomplete_backup_neither_removes_nor_replaces_complete_one() {
    let mut fixture = Fixture::new(50);
    let complete = fixture.back_up();
    let data = fixture.data.clone();
    fixture.data.clear();
    let gaps = Gaps { missing_partitions: [3].into(), ..Gaps::default() };
    let incomplete = fixture.back_up_with(gaps.clone());
    assert_eq!(fixture.location.manifest(&incomplete.name).expect("readable").gaps, gaps);
    assert_eq!(remove_expired(&fixture.location, &incomplete, DAY / 24).expect("nothing to do"), []);
    let newest = fixture.back_up();
    assert_eq!(remove_expired(&fixture.location, &newest, DAY / 24).expect("removed"), [incomplete.name]);
    assert_eq!(fixture.read(&complete), data);
}

#[test]
fn node_clock_in_future_removes_no_history() {
    let mut fixture = Fixture::new(10);
    fixture.age = 3 * DAY;
    let _ = [fixture.back_up(), fixture.back_up()];
    let newest = fixture.back_up();
    let mut future = newest;
    future.finished_at_ms += 1_000 * DAY.as_millis() as u64;
    assert_eq!(remove_expired(&fixture.location, &future, 30 * DAY).expect("nothing to do"), []);
}

/// A slow backup reuses the packs of a backup that a later one removes.
#[test]
fn retention_spares_files_of_running_backup() {
    let mut slow = Fixture::new(200);
    slow.back_up();
    slow.write(0..20);
    let writer = slow.begin("shop").expect("begun");
    let (lanes, _) = slow.copy(&writer);

    let path = slow.directory.path().to_str().expect("UTF-8");
    let mut fast =
        Fixture { location: Location::open(path).expect("opened"), age: 9 * DAY, ..Fixture::new(0) };
    fast.back_up();
    let newest = fast.back_up();
    assert_eq!(remove_expired(&fast.location, &newest, DAY / 24).expect("removed").len(), 1);

    let manifest = slow.commit(writer, lanes, Gaps::default()).expect("committed");
    assert_eq!(slow.read(&manifest), slow.data);
}

#[test]
fn retention_spares_backup_that_is_being_read() {
    let mut fixture = Fixture::new(200);
    let oldest = fixture.back_up();
    let data = std::mem::take(&mut fixture.data);
    fixture.back_up();
    let newest = fixture.back_up();
    let remove = || remove_expired(&fixture.location, &newest, DAY / 24).expect("an intact location");

    let claim = ReadClaim::new(&fixture.location, &oldest).expect("a claim");
    assert_eq!(remove(), []);
    assert_eq!(fixture.read(&oldest), data);
    drop(claim);
    assert!(fixture.files("pending", "").is_empty());

    ReadClaim::new(&fixture.location, &oldest).expect("a claim").persist();
    assert_eq!(remove(), []);
    let file = File::open(&fixture.files("pending", "")[0]).expect("a claim");
    file.set_modified(SystemTime::now() - 8 * DAY).expect("changed");
    assert_eq!(remove(), std::slice::from_ref(&oldest.name));
    assert!(ReadClaim::new(&fixture.location, &oldest).is_err());
}

#[test]
fn files_of_killed_backup_are_deleted_after_its_claim_expires() {
    let mut fixture = Fixture::new(200);
    let location = Location::open(fixture.directory.path().to_str().expect("UTF-8")).expect("opened");
    let frozen = Fixture { location, ..Fixture::new(200) };
    let writer = frozen.begin("shop").expect("begun");
    let (lanes, _) = frozen.copy(&writer);
    let foreign = fixture.directory.path().join("data/notes.txt");
    fs::write(&foreign, "not a backup").expect("written");

    let newest = fixture.back_up();
    remove_expired(&fixture.location, &newest, DAY).expect("nothing to do");
    assert_eq!(fixture.files("data", ".rows").len(), 8);
    let claim = File::open(&fixture.files("pending", ".json")[0]).expect("a claim");
    claim.set_modified(SystemTime::now() - 8 * DAY).expect("changed");
    remove_expired(&fixture.location, &newest, DAY).expect("removed");
    assert_eq!(fixture.files("data", ".rows").len(), 8, "recent files may belong to an unlisted backup");
    for file in fixture.files("data", "") {
        if !file.to_string_lossy().contains(&newest.name.to_string()) {
            File::open(file).expect("a file").set_modified(SystemTime::now() - 8 * DAY).expect("changed");
        }
    }
    remove_expired(&fixture.location, &newest, DAY).expect("removed");
    assert_eq!((fixture.files("data", ".rows").len(), foreign.exists()), (4, true));
    assert!(
        frozen
            .commit(writer, lanes, Gaps::default())
            .is_err_and(|error| error.to_string().contains("abandoned"))
    );
    assert_eq!(fixture.location.names().expect("listed"), [newest.name]);
}

#[test]
fn retention_spares_files_of_manifests_that_appear_late() {
    let mut fixture = Fixture::new(200);
    let concurrent = fixture.back_up();
    let data = fixture.data.clone();
    fixture.write(0..200);
    let newest = fixture.back_up();
    let [manifests, hidden] = ["manifests", "hidden"].map(|name| fixture.directory.path().join(name));
    fs::rename(&manifests, &hidden).expect("renamed");
    assert_eq!(remove_expired(&fixture.location, &newest, 30 * DAY).expect("nothing to do"), []);
    fs::rename(&hidden, &manifests).expect("renamed");
    assert_eq!(fixture.read(&newest), fixture.data);
    assert_eq!(fixture.read(&concurrent), data);
}

#[test]
fn retention_works_if_listing_lacks_new_backup() {
    let mut fixture = Fixture::new(200);
    let oldest = fixture.back_up();
    fixture.write(0..200);
    let newest = fixture.back_up();
    for file in fixture
        .files("data", "")
        .iter()
        .filter(|file| file.to_string_lossy().contains(&newest.name.to_string()))
    {
        fs::remove_file(file).expect("removed");
    }
    assert_eq!(remove_expired(&fixture.location, &newest, Duration::ZERO).expect("removed"), [oldest.name]);
}

#[test]
fn failed_backup_deletes_only_its_own_files() {
    let mut fixture = Fixture::new(200);
    let earlier = fixture.back_up();
    let data = fixture.data.clone();
    let files = fixture.files("data", "").len();
    fixture.write(0..100);
    fixture.copy(&fixture.begin("shop").expect("begun"));
    assert_eq!((fixture.files("data", "").len(), fixture.files("pending", "").len()), (files, 0));
    assert_eq!(fixture.read(&earlier), data);
}

#[test]
fn encrypted_backup_needs_private_key_only_for_reading() {
    let mut fixture = Fixture::new(100);
    let old_key = fixture.encrypt();
    let first = fixture.back_up();
    for file in fixture.files("data", "") {
        let bytes = fs::read(&file).expect("a file");
        let plain = zstd::decode_all(&bytes[..]).unwrap_or(bytes);
        assert!(!plain.windows(6).any(|part| part == b"secret"), "{file:?}");
    }
    let none = Identities::default();
    let reader = Reader::open(&fixture.location, first.clone(), &none).expect("opened");
    assert!(
        reader.verify_settings().is_ok() && reader.packs().iter().all(|pack| reader.verify(pack).is_ok())
    );
    assert!(
        read(&fixture.location, &first, &none).is_err_and(|error| error.to_string().contains("--identity"))
    );

    // A new key must be enough for a new backup.
    let new_key = fixture.encrypt();
    let second = fixture.back_up();
    assert_eq!(read(&fixture.location, &second, &new_key).expect("decrypted"), fixture.data);
    assert!(read(&fixture.location, &second, &old_key).is_err());
    fixture.recipients.clear();
    assert!(fixture.begin("shop").is_err_and(|error| error.to_string().contains("add --recipient")));
}

#[test]
fn location_belongs_to_one_cluster() {
    let mut fixture = Fixture::new(1);
    fixture.back_up();
    assert!(fixture.begin("other").is_err_and(|error| error.to_string().contains("another cluster, 'shop'")));
}

#[test]
fn flipped_bit_is_detected_in_every_file() {
    let mut fixture = Fixture::new(3);
    let manifest = fixture.back_up();
    for file in [fixture.files("data", ""), fixture.files("manifests", "")].concat() {
        for at in (0..fs::read(&file).expect("a file").len()).step_by(3) {
            flip_bit(&file, at);
            let error = read(&fixture.location, &manifest, &Identities::default()).expect_err("corrupt");
            assert!(error.to_string().contains("is corrupt"), "{file:?} at {at}: {error}");
            flip_bit(&file, at);
        }
    }
}

#[test]
fn next_backup_replaces_missing_pack_and_corrupt_index_or_catalog() {
    for extension in [".rows", ".index", ".catalog"] {
        let mut fixture = Fixture::new(100);
        fixture.back_up();
        let file = &fixture.files("data", extension)[0];
        if extension == ".rows" {
            fs::remove_file(file).expect("removed");
        } else {
            flip_bit(file, 30);
        }
        let next = fixture.back_up();
        assert_eq!(fixture.read(&next), fixture.data, "{extension}");
    }
}

#[test]
fn corrupt_manifest_stops_retention_until_deleted() {
    let mut fixture = Fixture::new(100);
    fixture.back_up();
    let second = fixture.back_up();
    let file = fixture.directory.path().join(format!("manifests/{}.json", second.name));
    flip_bit(&file, 50);
    let newest = fixture.back_up();
    let files = fixture.files("data", "").len();
    assert!(
        remove_expired(&fixture.location, &newest, DAY)
            .is_err_and(|error| error.to_string().contains("delete it"))
    );
    assert_eq!(fixture.files("data", "").len(), files);
    fs::remove_file(file).expect("removed");
    remove_expired(&fixture.location, &newest, DAY).expect("removed");
    assert_eq!(fixture.read(&newest), fixture.data);
}

/// Reads an encrypted increment of format 2, and builds on its indexes.
#[test]
fn golden_backup_is_readable_and_reusable() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut fixture = Fixture { age: Duration::ZERO, ..Fixture::new(6) };
    fixture.write(0..1);
    for directory in ["manifests", "data"] {
        for file in fs::read_dir(golden.join("backup-2").join(directory)).expect("a directory").flatten() {
            fs::copy(file.path(), fixture.directory.path().join(directory).join(file.file_name()))
                .expect("copied");
        }
    }
    let identities = Identities::read(&golden.join("identity.txt")).expect("an identity");
    let name = fixture.location.names().expect("listed").pop().expect("a backup");
    let manifest = fixture.location.manifest(&name).expect("a manifest");
    assert_eq!(read(&fixture.location, &manifest, &identities).expect("intact"), fixture.data);
    fixture.recipients = manifest.recipients;
    assert_eq!(fixture.copy(&fixture.begin("shop").expect("begun")).1, 0);
}
