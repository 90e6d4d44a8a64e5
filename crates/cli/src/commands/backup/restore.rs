//! `gramme restore`: writes the selected keys of a backup to a cluster, which can have a different layout.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use gramme_admin::backup::{Existing, Outcome, RejectedKey, RestoreResponse, SavedUsers};
use gramme_admin::rows::Row;
use gramme_admin::status::StatusResponse;
use gramme_api::StrictKeys;
use gramme_backup::{Location, Manifest, Pack, ReadClaim, Reader, RestoreScope};
use gramme_config::exit::{NOT_FOUND, REJECTED, exit_error};
use gramme_object::{BucketType, Key, has_collection};
use parking_lot::RwLock;

use super::properties::{self, Differences, Policy};
use super::source::{successful, wait_for_handoff, with_retries};
use super::{history, in_parallel, indexes, progress_bar, users};
use crate::cli::{Endpoint, RestoreArgs, Selection};
use crate::commands::get::write_stdout;
use crate::commands::key_path::forgotten_type_error;
use crate::http_client::{DRY_RUN, HttpClient, HttpRequest, parse_json};
use crate::logging::print_stderr;
use crate::names;

const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a restore waits for hinted handoff, and for a cluster that has become unavailable.
const PATIENCE: Duration = Duration::from_secs(600);
/// The time for which a node may have been unreachable when a restore starts, because it may only be restarting.
const START_PATIENCE: Duration = Duration::from_secs(10);
const MAX_BATCH_ROWS: usize = 500;
const MAX_BATCH_BYTES: usize = 1 << 20;
const MAX_CONCURRENT_PACKS: usize = 4;
const SELECTION_HINT: &str =
    " (a key with a slash needs its bucket, and --prefix does not include the bucket)";

/// The destination cluster of a restore or import, which receives rows in batches.
pub(super) struct Target {
    pub(super) client: HttpClient,
    path: String,
    strict_keys: StrictKeys,
    /// The lock that a request with a large collection holds exclusively, and that all other requests share. Such a request can
    /// take most of a node's memory, so others would wait for it there and time out.
    turn: RwLock<()>,
}

/// The rows buffered for the next restore request, and the totals of earlier requests.
#[derive(Default)]
pub(super) struct Batch {
    rows: usize,
    body: Vec<u8>,
    has_large_collection: bool,
    pub(super) totals: Totals,
}

impl Batch {
    pub(super) const fn is_empty(&self) -> bool {
        self.rows == 0
    }
}

/// The number of keys with each result.
#[derive(Default)]
pub(super) struct Totals {
    outcomes: BTreeMap<Outcome, u64>,
    /// The keys or input lines that were rejected.
    pub(super) rejected: u64,
    /// The keys of the backup, selected or not, whose files could not be read.
    unreadable: u64,
    /// The strict keys of databases whose patterns do not match them.
    hidden: u64,
    /// The arguments of `--key` that the backup has.
    named_keys: BTreeSet<OsString>,
}

impl Totals {
    fn add(&mut self, other: Self) {
        for (outcome, keys) in other.outcomes {
            *self.outcomes.entry(outcome).or_default() += keys;
        }
        self.rejected += other.rejected;
        self.unreadable += other.unreadable;
        self.hidden += other.hidden;
        self.named_keys.extend(other.named_keys);
    }

    /// Prints the totals, and what to do about skipped keys.
    pub(super) fn print(&self, existing: Existing, is_dry_run: bool) -> anyhow::Result<()> {
        write_stdout(format!("{}{self}\n", if is_dry_run { "dry run: " } else { "" }).as_bytes())?;
        if existing == Existing::KeepBoth && self.outcomes.contains_key(&Outcome::Skipped) {
            print_stderr(
                "gramme: keys in buckets without siblings cannot keep both values; see --existing replace",
            );
        }
        Ok(())
    }

    /// Fails if keys were written that Redis clients cannot see.
    pub(super) fn check_visible(&self) -> anyhow::Result<()> {
        ensure!(
            self.hidden == 0,
            "all keys were processed, but Redis clients cannot see {} of the strict keys, because no pattern matches \
             them; run `gramme props DATABASE strict_keys=PATTERNS`",
            self.hidden
        );
        Ok(())
    }

    pub(super) fn has_expired_keys(&self) -> bool {
        self.outcomes.contains_key(&Outcome::Expired)
    }

    /// Fails if some keys were not written. Called after all other keys have been.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self { rejected, unreadable, .. } = self;
        ensure!(
            *unreadable == 0,
            "the files with {unreadable} keys could not be read for the reasons above; all other keys were processed. \
             Repeat the restore with a selection or --all, or fill in the missing keys from an earlier backup"
        );
        ensure!(
            *rejected == 0,
            "{rejected} keys were rejected for the reasons above; all other keys were processed"
        );
        Ok(())
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys written", self.outcomes.get(&Outcome::Restored).unwrap_or(&0))?;
        for (outcome, keys) in &self.outcomes {
            match outcome {
                Outcome::Restored => {}
                Outcome::Replaced => write!(f, ", {keys} replaced")?,
                Outcome::Merged => write!(f, ", {keys} given siblings")?,
                Outcome::Skipped => write!(f, ", {keys} skipped because they have another value")?,
                Outcome::Unchanged => write!(f, ", {keys} unchanged")?,
                Outcome::Expired => write!(f, ", {keys} expired")?,
            }
        }
        Ok(())
    }
}

impl Target {
    /// Connects to the cluster, and checks that it accepts a restore from this user.
    pub(super) fn connect(endpoint: &Endpoint, existing: Existing, is_dry_run: bool) -> anyhow::Result<Self> {
        let client = HttpClient::new(endpoint, BATCH_TIMEOUT)?;
        let timeout = BATCH_TIMEOUT.as_millis() / 2;
        let mut path = format!("/admin/backup/objects?timeout={timeout}&existing={}", existing.name());
        // An empty dry run reports a wrong address or a missing permission before any input is read.
        successful(with_retries(&client, START_PATIENCE, &request(format!("{path}{DRY_RUN}"), Vec::new()))?)?;
        if is_dry_run {
            path += DRY_RUN;
        }
        let strict_keys = fetch_strict_keys(&client)?;
        Ok(Self { client, path, strict_keys, turn: RwLock::new(()) })
    }

    /// Waits until the owners have all acknowledged writes, so that later batches cannot replace one. Not for a dry run.
    pub(super) fn wait_for_delivery(&mut self) -> anyhow::Result<()> {
        let (start, _) =
            wait_for_handoff(&self.client, false, START_PATIENCE, PATIENCE, "; see --allow-unreachable")?;
        let nodes = if start.unreachable.is_empty() { &start.undelivered } else { &start.unreachable };
        if !nodes.is_empty() {
            let nodes = names::fetch(&self.client)?.replace_ids(&nodes.join(", "));
            let message = format!(
                "{nodes} may have writes that the other nodes lack; nothing was written. Wait until `gramme status` \
                 is healthy, or add --allow-unreachable, which may replace those writes"
            );
            return Err(exit_error(REJECTED, message));
        }
        self.path += &format!("&delivered_at={:x}", start.started_at_ms);
        Ok(())
    }

    pub(super) fn add(&self, batch: &mut Batch, row: &Row) -> anyhow::Result<()> {
        row.write_to(&mut batch.body);
        batch.rows += 1;
        batch.has_large_collection |=
            row.object.len() >= MAX_BATCH_BYTES && has_collection(&row.object) == Some(true);
        batch.totals.hidden += u64::from(row.key.is_strict() && self.strict_keys.is_hidden(&row.key));
        if batch.rows >= MAX_BATCH_ROWS || batch.body.len() >= MAX_BATCH_BYTES {
            self.send(batch)
        } else {
            Ok(())
        }
    }

    pub(super) fn send(&self, batch: &mut Batch) -> anyhow::Result<()> {
        if std::mem::take(&mut batch.rows) == 0 {
            return Ok(());
        }
        // Retrying is safe because the node skips values that it already has.
        let request = request(self.path.clone(), std::mem::take(&mut batch.body));
        let response = if std::mem::take(&mut batch.has_large_collection) {
            let _exclusive = self.turn.write();
            successful(with_retries(&self.client, PATIENCE, &request)?)?
        } else {
            let _shared = self.turn.read();
            successful(with_retries(&self.client, PATIENCE, &request)?)?
        };
        let RestoreResponse { keys, rejected } = parse_json(&response.body)?;
        batch.totals.add(Totals { outcomes: keys, rejected: rejected.len() as u64, ..Totals::default() });
        for RejectedKey { key, reason } in &rejected {
            print_stderr(&format!("gramme: {key}: {reason}"));
        }
        Ok(())
    }
}

fn fetch_strict_keys(client: &HttpClient) -> anyhow::Result<StrictKeys> {
    Ok(properties::strict_keys(&client.get_json::<Vec<_>>(properties::ALL_PATH)?))
}

fn request(path: String, body: Vec<u8>) -> HttpRequest<'static> {
    HttpRequest {
        method: "POST",
        path,
        headers: vec![("content-type", "application/octet-stream".to_owned())],
        body,
    }
}

pub(crate) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let location = Location::open(&args.location)?;
    let identities = history::identities(args.backup.identity.as_deref())?;
    let manifest = &history::choose(&location, &args.backup)?;
    let reader = Reader::open(&location, manifest.clone(), &identities)?;
    let settings = reader.settings()?;
    let lacks = |what: &str| {
        let advice =
            format!("run `gramme backup {location} --list`, and choose an earlier one with --name or --at");
        Err(exit_error(NOT_FOUND, format!("this backup has {what}; {advice}")))
    };
    let selection = &args.selection;
    if manifest.keys == 0 && !selection.no_keys {
        return lacks("no keys");
    }
    let mut target = Target::connect(&args.endpoint, args.existing, args.dry_run)?;
    let scope =
        RestoreScope { cluster_id: target.client.status()?.cluster_id, selection: selection.encode() };
    let mut claim = claim_backup(args, &location, manifest, &scope)?;
    check_bucket_types(&reader, selection)?;
    let writes_keys = !args.dry_run && !selection.no_keys;
    if writes_keys && !args.allow_unreachable {
        target.wait_for_delivery()?;
    }
    let status = target.client.status()?;
    let policy = match args.properties {
        true => Policy::SetAll,
        false if is_empty(&status) && !selection.no_keys => Policy::SetMissing,
        false => Policy::Report,
    };
    let differences = Differences::find(&target.client, &settings.properties, selection, policy)?;
    check_cluster(args, &status, manifest, &differences)?;
    if args.users && !args.dry_run {
        users::check_access(&target.client, &settings.users)?;
    }
    let missing_indexes = indexes::find_missing(&target.client, &settings.indexes, selection)?;
    if writes_keys {
        claim.persist();
    }
    let sets_properties = policy != Policy::Report && !args.dry_run;
    let lacks_properties = sets_properties && !differences.restore(&target.client)?;
    target.strict_keys = fetch_strict_keys(&target.client)?;
    // Indexes come before the keys, so that the nodes index each key as they store it, and need no second scan.
    let lacks_indexes = sets_properties && !indexes::restore(&target.client, &missing_indexes)?;
    let totals =
        if selection.no_keys { Ok(Totals::default()) } else { restore_keys(&reader, &target, selection) };
    if !args.dry_run && !totals.as_ref().is_ok_and(|totals| totals.check().is_ok()) {
        print_stderr(&format!(
            "gramme: to repeat this restore, choose the same backup with --name {}",
            manifest.name
        ));
    }
    let totals = totals?;
    totals.print(args.existing, args.dry_run)?;
    if totals.has_expired_keys() {
        print_stderr(&format!(
            "gramme: to recover expired values, run `gramme export BUCKET --backup {location} --name {} --include-expired`, \
             and pass only the lines that you need to `gramme import --renew-expired 1d`",
            manifest.name
        ));
    }
    differences.report(policy, args.dry_run)?;
    indexes::report(&missing_indexes, policy != Policy::Report, args.dry_run)?;
    // Users come last, so that applications cannot connect to a new cluster before it has their data.
    restore_users(args, &target.client, &settings.users)?;
    totals.check()?;
    if writes_keys
        && claim.is_written()
        && let Err(error) = scope.finish(&location)
    {
        print_stderr(&format!(
            "gramme: the keys were restored, but the restore is still recorded as unfinished: {error:#}"
        ));
    }
    ensure!(
        !lacks_properties && !lacks_indexes,
        "some bucket properties or indexes were not restored; correct the errors above, and restore them with --no-keys \
         --properties"
    );
    if let Some(key) = selection.key.iter().find(|key| !totals.named_keys.contains(*key)) {
        return lacks(&format!("no such key {}{SELECTION_HINT}", key.display()));
    }
    if totals.outcomes.is_empty() && !selection.no_keys {
        return lacks(&format!("no such keys{SELECTION_HINT}"));
    }
    // A dry run has not restored the patterns.
    if args.dry_run { Ok(()) } else { totals.check_visible() }
}

/// Protects the chosen backup from retention. Fails if it may not be the backup with which an interrupted restore began.
fn claim_backup<'a>(
    args: &RestoreArgs,
    location: &'a Location,
    manifest: &Manifest,
    scope: &RestoreScope,
) -> anyhow::Result<ReadClaim<'a>> {
    if !args.selection.no_keys {
        history::check_unfinished(location, &args.backup, &manifest.name, scope)?;
    }
    if args.dry_run || args.selection.no_keys {
        return ReadClaim::new(location, manifest);
    }
    let claim = ReadClaim::for_restore(location, manifest, scope)?;
    history::check_unrecorded(location, &args.backup, manifest, scope, &claim)?;
    Ok(claim)
}

/// Fails if a bucket that was named without a type has keys in another type. A backup has no list of its buckets.
fn check_bucket_types(reader: &Reader<'_>, selection: &Selection) -> anyhow::Result<()> {
    let named = selection.untyped_buckets();
    if named.is_empty() {
        return Ok(());
    }
    let has_other_type = |key: &Key| {
        named.contains(&key.bucket())
            && !BucketType::implied_by(key.bucket()).includes(key.bucket_type(), key.bucket())
    };
    let packs = reader.packs();
    let found = in_parallel(packs.chunks(packs.len().div_ceil(MAX_CONCURRENT_PACKS).max(1)), |packs| {
        // The restore itself reports unreadable packs.
        let rows = packs.iter().flat_map(|pack| reader.rows(pack).map_while(Result::ok));
        rows.map(|row| row.key).find(has_other_type)
    });
    match found.into_iter().flatten().next() {
        Some(key) => Err(forgotten_type_error(key.bucket(), key.bucket_type())),
        None => Ok(()),
    }
}

/// Returns `true` if every member has reported that it stores no key.
fn is_empty(status: &StatusResponse) -> bool {
    status.nodes.iter().all(|node| node.keys == Some(0))
}

fn restore_users(args: &RestoreArgs, client: &HttpClient, saved: &SavedUsers) -> anyhow::Result<()> {
    match (args.users, args.dry_run) {
        (true, true) => users::list(saved)?,
        (true, false) => users::restore(client, saved)?,
        (false, _) if args.selection.is_everything() => users::report_missing(client, saved),
        (false, _) => {}
    }
    Ok(())
}

/// Fails if the cluster cannot take the backup, or if the restore needs an option that confirms the operator's intent.
fn check_cluster(
    args: &RestoreArgs,
    status: &StatusResponse,
    manifest: &Manifest,
    differences: &Differences,
) -> anyhow::Result<()> {
    let selection = &args.selection;
    let needed = manifest.cluster_version;
    let current = status.cluster_version;
    ensure!(
        needed <= current,
        "the backup needs cluster version {needed}, but the cluster has version {current}; nothing was restored. \
         Upgrade the nodes, and run `gramme plan upgrade` and `gramme plan commit --id ID`"
    );
    let is_implicit = selection.is_everything() && !selection.all;
    let message = if args.dry_run || selection.no_keys {
        return Ok(());
    } else if is_implicit && !is_empty(status) {
        "the cluster has data, and a full restore brings back every key that was deleted since the backup, such as ended \
         sessions. Nothing was restored. Select keys with --db, --type, --bucket, --prefix or --key, or add --all"
    } else if selection.bucket_type.is_none() && differences.keeps_other_strict_keys() {
        "the backup has other strict_keys than the cluster, so Redis clients might not see its strict keys. Nothing was \
         restored. Restore the patterns first with `--type redis --no-keys --properties`, or select keys with --type"
    } else {
        return Ok(());
    };
    Err(exit_error(REJECTED, message))
}

/// Sends the selected keys of all packs to the cluster. Stops at the first error of the cluster.
fn restore_keys(reader: &Reader<'_>, target: &Target, selection: &Selection) -> anyhow::Result<Totals> {
    let packs = reader.packs();
    let next = AtomicUsize::new(0);
    let bar = progress_bar(reader.manifest().keys, "keys")?;
    let results = in_parallel(0..MAX_CONCURRENT_PACKS, |_| {
        let mut batch = Batch::default();
        while let Some(pack) = packs.get(next.fetch_add(1, Ordering::Relaxed)) {
            restore_pack(reader, pack, target, selection, &mut batch, &bar)
                .inspect_err(|_| next.store(packs.len(), Ordering::Relaxed))?;
        }
        target.send(&mut batch).map(|()| batch.totals)
    });
    bar.finish_and_clear();
    let mut totals = Totals::default();
    for result in results {
        totals.add(result.map_err(|error| {
            error.context("the restore stopped early; run it again with the same selection or --all. If a node stays unavailable, add --allow-unreachable")
        })?);
    }
    Ok(totals)
}

/// Adds the selected keys of a pack to `batch`. A damaged pack is reported, and does not prevent the others.
fn restore_pack(
    reader: &Reader<'_>,
    pack: &Pack,
    target: &Target,
    selection: &Selection,
    batch: &mut Batch,
    bar: &indicatif::ProgressBar,
) -> anyhow::Result<()> {
    let mut remaining = pack.keys();
    for row in reader.rows(pack) {
        match row {
            Ok(row) if selection.contains(&row.key) => {
                let names = selection.key.iter().filter(|name| selection.is_name_of(name, &row.key));
                batch.totals.named_keys.extend(names.cloned());
                target.add(batch, &row)?;
            }
            Ok(_) => {}
            Err(error) => {
                bar.suspend(|| print_stderr(&format!("gramme: {error:#}")));
                break;
            }
        }
        remaining -= 1;
        bar.inc(1);
    }
    batch.totals.unreadable += remaining;
    Ok(())
}
