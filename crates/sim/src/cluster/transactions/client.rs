//! A client that runs requests on several keys in the way that the Redis interface does.
//!
//! Its functions are `async` so that each reads from top to bottom. The simulation polls them after every event.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use futures_util::future::join_all;
use gramme_api::{
    ClientGet, ClientLock, ClientPut, ClientRequest, ClientUnlock, GetResult, LockGrant, LockPurpose,
    PutResult, Response, Snapshot,
};
use gramme_base::planted;
use gramme_object::{Command, Content, Expiry, Key, REDIS_TYPE, Reply, WriteOp, parse_integer};
use gramme_quorum::{GetOptions, RetryClass};
use gramme_ring::NodeId;
use gramme_wire::peer::{LockMode, LockTicket, LockedStep, PutOrder};

use crate::cluster::data_types::{content_of, key_in};

const TIMEOUT_MS: u32 = 5_000;
/// The number of times that a request is sent while it is rejected because of overload.
const MAX_ATTEMPTS: usize = 20;

/// A command on one key, which stores a number. An absent key counts as 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Get,
    /// Responds with its argument.
    Set(i64),
    /// Responds with the new number.
    Add(i64),
}

/// A request that must be atomic. Keys are given by their number.
#[derive(Clone, Debug)]
pub(super) enum Transaction {
    /// Steps on different keys, in ascending order.
    Steps(Vec<(usize, Step)>),
    /// Deletes one key, and adds its number to another. Responds with that number.
    Move { from: usize, to: usize },
}

/// The responses to a transaction, or the description of its error.
pub(super) type Outcome<T = Vec<i64>> = Result<T, String>;

/// The place in which a response arrives.
pub(super) type Inbox = Rc<RefCell<Option<Response>>>;

/// The connection of a client.
#[derive(Clone, Default)]
pub(super) struct Client {
    /// The requests that the simulation has not sent yet.
    requests: Rc<RefCell<Vec<(ClientRequest, Inbox)>>>,
    /// The coordinator of the key to which a move has begun to commit a number other than 0.
    pub(super) recipient: Rc<Cell<Option<NodeId>>>,
}

pub(super) fn key(number: usize) -> Key {
    key_in(REDIS_TYPE, "transactions", number.to_string())
}

fn number_of(found: &GetResult) -> i64 {
    content_of(&found.object).map_or(0, |content| parse_integer(content.as_body()).unwrap_or(-1))
}

fn number_in(stored: &PutResult) -> i64 {
    match stored.replies.first() {
        Some(Ok(Reply::Number(number))) => *number,
        Some(Ok(Reply::String(text))) => text.as_deref().map_or(0, |text| parse_integer(text).unwrap_or(-1)),
        _ => -1,
    }
}

impl Client {
    pub(super) fn take_requests(&self) -> Vec<(ClientRequest, Inbox)> {
        self.requests.take()
    }

    pub(super) async fn run(&self, transaction: &Transaction) -> Outcome {
        match transaction {
            Transaction::Steps(steps) => match steps[..] {
                [(number, step)] => Ok(vec![self.step(number, step, None).await?]),
                _ if steps.iter().all(|(_, step)| *step == Step::Get) => self.read_all(steps).await,
                _ => self.run_locked(steps, LockPurpose::Block).await,
            },
            Transaction::Move { from, to } => self.move_number(*from, *to).await,
        }
    }

    async fn read_all(&self, steps: &[(usize, Step)]) -> Outcome {
        let found = join_all(steps.iter().map(|(number, _)| self.get(*number, None))).await;
        let found: Vec<GetResult> = found.into_iter().collect::<Outcome<_>>()?;
        let mut snapshot = Snapshot::default();
        for found in &found {
            snapshot.add(found.validity);
        }
        match snapshot.is_consistent() {
            true => Ok(found.iter().map(number_of).collect()),
            false => self.run_locked(steps, LockPurpose::Ordering).await,
        }
    }

    async fn run_locked(&self, steps: &[(usize, Step)], purpose: LockPurpose) -> Outcome {
        let mode = |step| if step == Step::Get { LockMode::Read } else { LockMode::Write };
        let grant = self.lock(steps.iter().map(|(number, step)| (*number, mode(*step))), purpose).await?;
        let grant = &grant;
        let run = steps.iter().enumerate().map(|(at, &(number, step))| async move {
            if step == Step::Get && planted!(UnlockBeforeRead) {
                self.unlock(grant, vec![at], false);
            }
            let outcome = self.step(number, step, grant.tickets[at]).await;
            // A write releases its key itself.
            if step == Step::Get || outcome.is_err() {
                self.unlock(grant, vec![at], false);
            }
            outcome
        });
        let outcomes = join_all(run).await;
        self.unlock(grant, Vec::new(), true);
        outcomes.into_iter().collect()
    }

    async fn move_number(&self, from: usize, to: usize) -> Outcome {
        let keys = [from.min(to), from.max(to)].map(|number| (number, LockMode::Write));
        let grant = self.lock(keys.into_iter(), LockPurpose::Program).await?;
        let order = |number: usize, step| {
            let ticket = grant.tickets[usize::from(number != keys[0].0)];
            ticket.map_or(PutOrder::Queued, |ticket| PutOrder::Locked(ticket, step))
        };
        let program = async {
            let begin = LockedStep::Run { is_first: true };
            let taken = self.put(from, vec![Command::GetDel], order(from, begin.clone())).await?;
            let add = Command::Increment { field: None, by: number_in(&taken) };
            let given = self.put(to, vec![add], order(to, begin)).await?;
            let recipient = order(to, LockedStep::Commit).ticket().map(|ticket| ticket.coordinator);
            self.recipient.set(recipient.filter(|_| number_in(&taken) != 0));
            let mut waves = [(given.flow, to), (taken.flow, from)];
            waves.sort_unstable();
            for wave in waves.chunks(if planted!(OneWave) { 2 } else { 1 }) {
                let commit = |&(_, number): &(_, usize)| {
                    self.put(number, Vec::new(), order(number, LockedStep::Commit))
                };
                join_all(wave.iter().map(commit)).await.into_iter().collect::<Outcome<Vec<_>>>()?;
            }
            Ok(vec![number_in(&taken)])
        };
        let outcome: Outcome = program.await;
        self.unlock(&grant, if outcome.is_ok() { Vec::new() } else { vec![0, 1] }, true);
        outcome
    }

    async fn step(&self, number: usize, step: Step, ticket: Option<LockTicket>) -> Outcome<i64> {
        let order = ticket.map_or(PutOrder::Queued, |ticket| PutOrder::Locked(ticket, LockedStep::LastWrite));
        match step {
            Step::Get => Ok(number_of(&self.get(number, ticket).await?)),
            Step::Set(new) => {
                let set = Command::set(Content::from_body(new.to_string().as_bytes()), Expiry::Never);
                self.put(number, vec![set], order).await.map(|_| new)
            }
            Step::Add(by) => {
                Ok(number_in(&self.put(number, vec![Command::Increment { field: None, by }], order).await?))
            }
        }
    }

    async fn get(&self, number: usize, ticket: Option<LockTicket>) -> Outcome<GetResult> {
        let options = GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        match self
            .call(ClientRequest::Get(ClientGet { ticket, ..ClientGet::new(key(number), options) }))
            .await
        {
            Response::Get(Ok(found)) => Ok(found),
            other => Err(format!("{other:?}")),
        }
    }

    async fn put(&self, number: usize, commands: Vec<Command>, order: PutOrder) -> Outcome<PutResult> {
        let mut put =
            ClientPut { change: WriteOp::Commands(commands), order, ..ClientPut::new(key(number), None) };
        put.options.timeout_ms = TIMEOUT_MS;
        match self.call(ClientRequest::Put(Box::new(put))).await {
            Response::Put(Ok(stored)) => Ok(stored),
            other => Err(format!("{other:?}")),
        }
    }

    async fn lock(
        &self,
        keys: impl Iterator<Item = (usize, LockMode)>,
        purpose: LockPurpose,
    ) -> Outcome<LockGrant> {
        let keys = keys.map(|(number, mode)| (key(number), mode)).collect();
        match self.call(ClientRequest::Lock(ClientLock { keys, purpose, timeout_ms: TIMEOUT_MS })).await {
            Response::Lock(Ok(grant)) => Ok(grant),
            other => Err(format!("{other:?}")),
        }
    }

    fn unlock(&self, grant: &LockGrant, keys: Vec<usize>, is_last: bool) {
        if grant.tickets.iter().any(Option::is_some) {
            self.send(ClientRequest::Unlock(ClientUnlock {
                set: grant.set,
                turn: grant.turn,
                keys,
                is_last,
            }));
        }
    }

    fn send(&self, request: ClientRequest) -> Inbox {
        let inbox = Inbox::default();
        self.requests.borrow_mut().push((request, Rc::clone(&inbox)));
        inbox
    }

    /// Sends a request, and repeats it while it is rejected because of overload.
    async fn call(&self, request: ClientRequest) -> Response {
        let mut attempts = 0;
        loop {
            let inbox = self.send(request.clone());
            let response = poll_fn(|_| inbox.take().map_or(Poll::Pending, Poll::Ready)).await;
            attempts += 1;
            let is_overloaded = match &response {
                Response::Get(Err(error)) => error.is_overload(),
                Response::Put(Err(error)) | Response::Lock(Err(error)) => {
                    error.retry_class() == RetryClass::Overloaded
                }
                _ => false,
            };
            if !is_overloaded || attempts == MAX_ATTEMPTS {
                return response;
            }
        }
    }
}
