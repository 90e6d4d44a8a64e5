//! Gives the steps of a pipeline, command or transaction on several keys the results that one Redis server could have given.
//!
//! | Request | Method |
//! |---|---|
//! | Steps on one key | None is needed, because the key's coordinator orders them |
//! | Reads | Run them, and check that their results were current at the same time. If not, lock and repeat them |
//! | Other steps that are known in advance | Lock all keys, and release each with its last get or put |
//! | A *program*, whose writes depend on other keys | Lock all keys, write to private copies, and commit those in waves |
//!
//! The waves follow [`Flow`]: a key that loses data is stored only after those that gain some. If a program fails before its commit,
//! it has changed nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use gramme_api::{ClientPut, LockPurpose, PutResult, Snapshot};
use gramme_base::ClusterVersion;
use gramme_object::{Command, Flow, Key, Projection, WriteOp};
use gramme_quorum::{Interruption, PutError};
use gramme_redis_data::unsupported::unsupported;
use gramme_resp::Reply;
use gramme_runtime::driver::HeldLocks;
use gramme_runtime::requests::{self, RequestError};
use gramme_wire::peer::{LockMode, LockTicket, LockedStep, PutOrder};
use parking_lot::Mutex;

use crate::error::{Outcome, from_request_error, may_be_stored, partly_applied};
use crate::executor::Executor;
use crate::memory::MemoryMark;
use crate::operation::{KeyOperation, StepGroup};
use crate::plan::{Derived, Step};

/// The keys that a request uses, and what it needs from their locks.
#[derive(Default)]
pub(crate) struct LockRequest {
    keys: BTreeMap<Key, LockMode>,
    pub(crate) copies: Copies,
    /// The name under which the request is rejected if its keys cannot be locked, or `None` if it then runs without locks.
    pub(crate) required_by: Option<String>,
}

/// The keys for which a request uses private copies.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Copies {
    #[default]
    None,
    /// The writes stay private until all have run.
    Written,
    /// The keys that are only read have copies too.
    All,
}

impl LockRequest {
    pub(crate) fn add(&mut self, key: &Key, mode: LockMode) {
        let known = self.keys.entry(key.clone()).or_insert(mode);
        *known = mode.max(*known);
    }

    pub(crate) fn add_step(&mut self, step: &Step) {
        self.add(&step.key, if step.may_write() { LockMode::Write } else { LockMode::Read });
    }

    pub(crate) fn add_derived(&mut self, derived: &Derived) {
        for source in &derived.sources {
            self.add(&source.key, LockMode::Read);
        }
        for destination in &derived.destinations {
            self.add(destination, LockMode::Write);
        }
        if derived.destinations.len() > 1 || derived.required_by.is_some() {
            self.copies = self.copies.max(Copies::Written);
        }
        self.required_by = self.required_by.take().or_else(|| derived.required_by.clone());
    }

    fn written_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().filter(|(_, mode)| **mode == LockMode::Write).map(|(key, _)| key)
    }
}

/// The locks under which an executor's gets and puts run.
pub(crate) struct Locks {
    keys: Arc<[(Key, LockMode)]>,
    /// `None` if the cluster cannot lock the keys.
    held: Option<HeldLocks>,
    program: Option<Program>,
}

/// The state of a request that writes to private copies.
struct Program {
    copied: Copies,
    /// The flow of each key's copy, or `None` if it has no copy yet.
    copies: Mutex<Vec<Option<Flow>>>,
    /// The error of the first request that has failed. The copies are then discarded.
    failure: Option<Reply>,
}

/// The way in which a get or put uses a locked key.
#[derive(Clone, Copy)]
pub(crate) struct KeyAccess {
    position: usize,
    pub(crate) ticket: LockTicket,
    pub(crate) mode: LockMode,
    copy: CopyState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyState {
    Unused,
    New,
    Open,
}

impl KeyAccess {
    /// Returns the order of a write. `is_last` is whether no further request uses the key.
    pub(crate) fn write_order(self, is_last: bool) -> PutOrder {
        let step = match self.copy {
            CopyState::Unused if is_last => LockedStep::LastWrite,
            CopyState::Unused => LockedStep::Write,
            copy => LockedStep::Run { is_first: copy == CopyState::New },
        };
        PutOrder::Locked(self.ticket, step)
    }

    /// Returns the order of the put that reads the key's copy, or `None` if a get reads the key itself.
    pub(crate) fn read_order(self, projection: Option<&Projection>) -> Option<PutOrder> {
        let step = || LockedStep::Read {
            is_first: self.copy == CopyState::New,
            projection: projection.cloned().map(Box::new),
        };
        (self.copy != CopyState::Unused).then(|| PutOrder::Locked(self.ticket, step()))
    }
}

impl Locks {
    fn position(&self, key: &Key) -> Option<usize> {
        self.keys.binary_search_by(|(other, _)| other.cmp(key)).ok()
    }

    /// Returns the access to `key`, or `None` if it is not locked.
    pub(crate) fn access(&self, key: &Key) -> Option<KeyAccess> {
        let position = self.position(key)?;
        let ticket = self.held.as_ref()?.ticket(position)?;
        let mode = self.keys[position].1;
        let is_copied =
            |program: &&Program| program.copied == Copies::All && !key.is_strict() || mode == LockMode::Write;
        let copy = match self.program.as_ref().filter(is_copied) {
            None => CopyState::Unused,
            Some(program) if program.copies.lock()[position].is_none() => CopyState::New,
            Some(_) => CopyState::Open,
        };
        Some(KeyAccess { position, ticket, mode, copy })
    }

    /// Records that a put has succeeded.
    pub(crate) fn on_put(&self, access: KeyAccess, is_last: bool, result: &PutResult) {
        match (&self.program, &self.held) {
            (Some(program), _) if access.copy != CopyState::Unused => {
                program.copies.lock()[access.position] = Some(result.flow);
            }
            (_, Some(held)) if is_last => held.mark_released(access.position),
            _ => {}
        }
    }

    /// Releases the keys whose last operations have all their replies.
    pub(crate) fn release_finished(&self, operations: &[KeyOperation<'_>]) {
        let finished = operations.iter().filter(|operation| operation.is_last && !operation.is_pending());
        if let Some(held) = &self.held {
            held.release(finished.filter_map(|operation| self.position(operation.key())));
        }
    }
}

impl Executor<'_> {
    /// Returns `true` if writes go to private copies.
    pub(crate) fn is_in_program(&self) -> bool {
        self.locks.as_ref().is_some_and(|locks| locks.program.is_some())
    }

    /// Returns the error with which the running program has failed, if any.
    pub(crate) fn program_failure(&self) -> Option<&Reply> {
        self.locks.as_ref()?.program.as_ref()?.failure.as_ref()
    }

    /// Makes the running program, if there is one, end with `error` and change nothing.
    pub(crate) fn fail_program(&mut self, error: &Reply) {
        if let Some(program) = self.locks.as_mut().and_then(|locks| locks.program.as_mut()) {
            program.failure.get_or_insert_with(|| error.clone());
        }
    }

    /// Starts to record the times at which the results of gets without locks were current.
    pub(crate) fn start_snapshot(&mut self) -> MemoryMark {
        self.snapshot = Some(Mutex::new(Snapshot::default()));
        self.memory.mark()
    }

    /// Returns `true` if all results since `start` were current at the same time. Otherwise, releases their memory, and the
    /// caller must drop them.
    pub(crate) fn end_snapshot(&mut self, start: MemoryMark) -> bool {
        let is_consistent =
            self.snapshot.take().is_some_and(|snapshot| snapshot.into_inner().is_consistent());
        if !is_consistent {
            self.forget_replies(start);
        }
        is_consistent
    }

    /// Like [`Self::run_groups`], but other clients see the groups run in their order. `purpose` applies if they write.
    pub(crate) async fn run_in_order(
        &mut self,
        groups: Vec<StepGroup<'_>>,
        purpose: LockPurpose,
        may_defer: bool,
    ) -> bool {
        let has_one_key = groups.iter().all(|group| group.key() == groups[0].key());
        if has_one_key || self.handle.shared.cluster_version() < ClusterVersion::SECOND {
            return self.run_groups(groups, may_defer).await;
        }
        let mut work = self.plan_operations(groups);
        let is_read_only = work.operations.iter().all(|operation| !operation.may_write());
        if is_read_only && !work.operations.iter().any(|operation| operation.key().is_strict()) {
            let attempt = self.start_snapshot();
            let is_complete = self.run_operations(&mut work, None, may_defer).await;
            if self.end_snapshot(attempt) {
                return is_complete;
            }
            for operation in &mut work.operations {
                operation.drop_replies();
            }
        }
        if !is_read_only {
            // A deferred read would run after the writes that follow it.
            self.max_read_bytes = usize::MAX;
        }
        // The scripts that wait for these locks may hold all other permits.
        let permits = self.acquire_script_permits(&work.operations).await;
        let keys = mark_last_operations(&mut work.operations);
        match HeldLocks::acquire(
            self.handle,
            &keys,
            if is_read_only { LockPurpose::Ordering } else { purpose },
        )
        .await
        {
            Ok(held) => self.locks = Some(Locks { keys, held: Some(held), program: None }),
            Err(failed) => {
                for operation in &mut work.operations {
                    operation.answer_pending(&from_request_error(&failed));
                }
                return true;
            }
        }
        let is_complete = self
            .run_operations(&mut work, permits.as_ref().map(|permits| permits.amount() as usize), may_defer)
            .await;
        self.locks = None;
        is_complete
    }

    /// Locks keys until [`Self::commit`].
    pub(crate) async fn lock(&mut self, request: LockRequest) -> Outcome<()> {
        debug_assert!(self.locks.is_none(), "waiting for a lock while holding another could deadlock");
        let is_required = request.required_by.is_some();
        let is_written = request.written_keys().next().is_some();
        // A strict key is safe only because of its own protocol, and a provisional replica has no copies.
        let is_useful = match request.copies {
            Copies::None => false,
            Copies::Written => is_written,
            Copies::All => true,
        };
        let uses_copies = is_useful
            && !request.written_keys().any(Key::is_strict)
            && (is_required || self.check_can_copy().is_ok());
        let purpose = match uses_copies || is_required {
            true => LockPurpose::Program,
            false if is_written => LockPurpose::Block,
            false => LockPurpose::Ordering,
        };
        let keys: Arc<[(Key, LockMode)]> = request.keys.into_iter().collect();
        let held = match (HeldLocks::acquire(self.handle, &keys, purpose).await, request.required_by) {
            (Ok(held), _) => Some(held),
            (Err(RequestError::Put(PutError::NeedsUpgrade(_) | PutError::Unsupported)), None) => None,
            (Err(RequestError::Put(PutError::Unsupported)), Some(name)) => {
                let reason = "with coordinator=any, keys cannot be locked; nothing was changed";
                return Err(unsupported(self.session, &name, reason));
            }
            (Err(failed), _) => return Err(from_request_error(&failed)),
        };
        let program = (uses_copies && held.is_some()).then(|| Program {
            copied: request.copies,
            copies: Mutex::new(vec![None; keys.len()]),
            failure: None,
        });
        self.locks = Some(Locks { keys, held, program });
        Ok(())
    }

    /// Stores the private copies, unless their program has failed, and releases the locks.
    pub(crate) async fn commit(&mut self) -> Outcome<()> {
        let Some(Locks { keys, held: Some(held), program: Some(program) }) = self.locks.take() else {
            return Ok(());
        };
        if let Some(failure) = program.failure {
            return Err(failure);
        }
        let mut waves = BTreeMap::<Flow, Vec<usize>>::new();
        for (position, flow) in program.copies.into_inner().into_iter().enumerate() {
            waves.entry(flow.unwrap_or_default()).or_default().push(position);
        }
        held.release(waves.remove(&Flow::None).into_iter().flatten());
        let mut has_stored = false;
        for wave in waves.into_values() {
            let mut rest = &wave[..];
            while let Some(positions) =
                rest.split_off(..self.handle.concurrency(rest.len())).filter(|some| !some.is_empty())
            {
                let outcomes =
                    join_all(positions.iter().map(|at| self.commit_copy(&keys[*at].0, &held, *at))).await;
                has_stored |= outcomes.iter().any(|outcome| {
                    outcome.as_ref().map_or_else(may_be_stored, |stored| !stored.context.is_empty())
                });
                self.state.has_written |= has_stored;
                for (at, outcome) in positions.iter().zip(outcomes) {
                    match outcome {
                        Ok(stored) => self.remember_write(&keys[*at].0, stored.context),
                        Err(failed) if has_stored && keys.len() > 1 => return Err(partly_applied(&failed)),
                        Err(failed) => return Err(self.fail(&keys[*at].0, &failed)),
                    }
                }
            }
        }
        Ok(())
    }

    async fn commit_copy(
        &self,
        key: &Key,
        held: &HeldLocks,
        position: usize,
    ) -> Result<PutResult, RequestError> {
        let ticket =
            held.ticket(position).ok_or(RequestError::Put(PutError::Interrupted(Interruption::Lock)))?;
        let attempt = |timeout_ms| {
            let order = PutOrder::Locked(ticket, LockedStep::Commit);
            let mut put = ClientPut {
                change: WriteOp::Commands(Vec::new()),
                order,
                ..ClientPut::new(key.clone(), None)
            };
            put.options.timeout_ms = timeout_ms;
            put
        };
        requests::write_patiently(self.handle, attempt).await.inspect(|_| held.mark_released(position))
    }
}

/// Marks the last operation on each key, and returns the keys with the locks that the operations need.
fn mark_last_operations(operations: &mut [KeyOperation<'_>]) -> Arc<[(Key, LockMode)]> {
    let mut request = LockRequest::default();
    for operation in operations.iter_mut().rev() {
        let known = request.keys.len();
        request.add(operation.key(), if operation.may_write() { LockMode::Write } else { LockMode::Read });
        operation.is_last = request.keys.len() > known;
    }
    request.keys.into_iter().collect()
}

/// Returns `true` if some steps remove a member or field from one key, and add it to another.
pub(crate) fn is_move<'a>(steps: impl Iterator<Item = &'a Step> + Clone) -> bool {
    let commands = steps.filter_map(|step| Some((&step.key, step.action.command()?)));
    let mut removed = BTreeMap::<&[u8], BTreeSet<&Key>>::new();
    for (key, command) in commands.clone() {
        if let Command::RemoveFields(names) | Command::RemoveMembers(names) | Command::RemoveScores(names) =
            command
        {
            for name in names.iter() {
                removed.entry(name).or_default().insert(key);
            }
        }
    }
    let is_moved_to =
        |key: &Key, name: &[u8]| removed.get(name).is_some_and(|keys| keys.iter().any(|other| *other != key));
    !removed.is_empty()
        && commands.into_iter().any(|(key, command)| match command {
            Command::AddMembers(names) => names.iter().any(|name| is_moved_to(key, name)),
            Command::SetFields(fields) => fields.iter().any(|(name, _)| is_moved_to(key, name)),
            Command::SetScores { members, .. } | Command::WeighScores { members, .. } => {
                members.iter().any(|(name, _)| is_moved_to(key, name))
            }
            Command::SetFieldIfAbsent(name, _)
            | Command::IncrementScore { member: name, .. }
            | Command::Increment { field: Some(name), .. } => is_moved_to(key, name),
            _ => false,
        })
}
