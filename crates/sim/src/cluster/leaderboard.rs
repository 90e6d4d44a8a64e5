//! The leaderboard, which all owners of one sorted set write concurrently.
//!
//! The CRDT workload sends a key too few commands for concurrent patches to overlap and outlast further writes. Here, hundreds
//! of writes of different sizes increment the same members, while links break. The layers on each disk must always give the
//! right ranks. In the end, a score must include each acknowledged increment once, and one of unknown outcome at most once.

use bytes::Bytes;
use gramme_api::{CoordinatorScope, Response};
use gramme_object::{Command, Content, Key, REDIS_TYPE, Score, Value, WriteOp};
use gramme_quorum::RetryClass;
use gramme_step::ClientRequestId;
use rand::RngExt;

use super::Cluster;
use super::data_types::{content_of, key_in, write_request};
use crate::clients::TIMEOUT_MS;
use crate::fault::Fault;
use crate::history::RuntimeViolation;
use crate::random::{Rng, fork};
use crate::settings::Settings;

const BUCKET: &str = "leaderboard";
const MESSAGE_FAULTS: [Fault; 4] = [Fault::Drop, Fault::Duplicate, Fault::Delay, Fault::Reorder];
const WRITES: usize = 200;
/// The number of members among which a write chooses. The window moves, because a node's first count is the easiest to lose.
const WINDOW: usize = 10;
/// The number of members that are only incremented.
const COUNTED_MEMBERS: usize = WRITES / 2 + WINDOW;
/// The number of all members. Those that are not counted are set and removed.
const MEMBERS: usize = COUNTED_MEMBERS + 100;
/// The interval between the final reads in microseconds, and their maximum number.
const READ_INTERVAL_US: u64 = 5_000_000;
const MAX_READS: usize = 30;

struct SentWrite {
    request_id: ClientRequestId,
    incremented: Vec<usize>,
}

/// The numbers of increments that a member's score must and may include.
#[derive(Clone, Copy, Debug, Default)]
struct Bounds {
    acknowledged: u32,
    possible: u32,
}

fn name(member: usize) -> Bytes {
    member.to_string().into()
}

/// Returns the command with which the write `number` changes members that are not counted. The first write adds all of them.
fn other_command(number: usize, rng: &mut Rng) -> Command {
    let member = rng.random_range(COUNTED_MEMBERS..MEMBERS);
    if number > 0 && rng.random() {
        return Command::RemoveScores([name(member)].into());
    }
    let members = if number == 0 { COUNTED_MEMBERS..MEMBERS } else { member..member + 1 };
    Command::set_scores(
        members.map(|member| (name(member), Score::from(rng.random_range(0..50_i32)))).collect(),
    )
}

fn is_within(value: Option<&Value>, bounds: &[Bounds]) -> bool {
    let Some(Value::SortedSet(scores)) = value else { return false };
    bounds.iter().enumerate().all(|(member, bounds)| {
        let score = scores.get(&name(member)).map_or(0.0, |score| score.get());
        (f64::from(bounds.acknowledged)..=f64::from(bounds.possible)).contains(&score)
    })
}

impl Cluster {
    /// Runs a leaderboard on a new cluster for a quarter of all seeds, and adds its violations to this run.
    pub(super) fn assert_concurrent_layers_merge(&mut self) {
        let mut rng = fork(self.settings.seed, "leaderboard");
        if rng.random_range(0..4) > 0 || self.settings.replicas < 2 {
            return;
        }
        let faults = MESSAGE_FAULTS.into_iter().filter(|fault| self.has(*fault)).collect();
        let mut cluster =
            Self::new(Settings { clients: 0, faults, has_mixed_versions: false, ..self.settings });
        cluster.bootstrap();
        cluster.set_coordinator(&[(REDIS_TYPE, BUCKET)], CoordinatorScope::Any);
        let key = key_in(REDIS_TYPE, BUCKET, "scores".to_owned());
        let writes = cluster.write_leaderboard(&key, &mut rng);
        let bounds = cluster.wait_for_increments(writes);
        cluster.end_faults(None);
        cluster.assert_scores(&key, &bounds);
        self.trace.update(cluster.trace.finalize().as_bytes());
        self.history.violations.append(&mut cluster.history.violations);
    }

    fn write_leaderboard(&mut self, key: &Key, rng: &mut Rng) -> Vec<SentWrite> {
        let max_pause_us: u64 = 2_000 << rng.random_range(0..6_u32);
        let mut writes = Vec::new();
        for number in 0..WRITES {
            let node = rng.random_range(0..self.members());
            if rng.random_range(0..32) == 0 {
                self.break_link(node, rng.random_range(1..20 * max_pause_us));
            }
            // Patches stack only if their sizes differ.
            let count = if rng.random_range(0..6) == 0 { rng.random_range(2..16_usize) } else { 1 };
            let incremented: Vec<_> = (0..count).map(|_| number / 2 + rng.random_range(0..WINDOW)).collect();
            let increments =
                incremented.iter().map(|member| Command::increment_score(name(*member), Score::from(1)));
            let commands = increments.chain([other_command(number, rng)]).collect();
            let change = self.maybe_as_script(WriteOp::Commands(commands));
            let request = write_request(key.clone(), change, self.random_consistency(), TIMEOUT_MS);
            writes.push(SentWrite { request_id: self.send_request(node, request), incremented });
            self.run_until(self.now + rng.random_range(0..max_pause_us));
            if number % 8 == 0 {
                self.check_stored_order(key);
            }
        }
        writes
    }

    fn wait_for_increments(&mut self, writes: Vec<SentWrite>) -> [Bounds; COUNTED_MEMBERS] {
        let mut bounds = [Bounds::default(); COUNTED_MEMBERS];
        for SentWrite { request_id, incremented } in writes {
            let is_acknowledged = match self.wait_for(request_id) {
                Some(Response::Put(Ok(_))) => true,
                Some(Response::Put(Err(error))) if error.retry_class() != RetryClass::Indeterminate => {
                    continue;
                }
                _ => false,
            };
            for member in incremented {
                bounds[member].acknowledged += u32::from(is_acknowledged);
                bounds[member].possible += 1;
            }
        }
        bounds
    }

    /// Waits until a read is within `bounds`. Until it is repaired, a quorum can lack a write that one replica has acknowledged.
    fn assert_scores(&mut self, key: &Key, bounds: &[Bounds]) {
        let mut value = None;
        for _ in 0..MAX_READS {
            self.run_until(self.now + READ_INTERVAL_US);
            if let Some(Response::Get(Ok(found))) =
                self.start_read(key.clone()).and_then(|request_id| self.wait_for(request_id))
            {
                value = content_of(&found.object).map(Content::value);
            }
            if is_within(value.as_ref(), bounds) {
                return self.check_stored_order(key);
            }
        }
        self.record_violation(RuntimeViolation::Protocol(format!(
            "the leaderboard {value:?} is not within {bounds:?}"
        )));
    }
}
