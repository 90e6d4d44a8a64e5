//! Runs a Lua script on several declared keys.
//!
//! Those keys have different coordinators, so the script runs on the client's node, under [locks](crate::locks). Its thread
//! plans each command, passes it to the connection's executor, and blocks until the reply arrives. The writes go to private
//! copies, so a script that is aborted changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use gramme_lua::Abort;
use gramme_object::{Key, MutationError, Program, Script};
use gramme_quorum::PutError;
use gramme_resp::Reply;
use gramme_runtime::requests::RequestError;
use gramme_wire::peer::LockMode;
use tokio::sync::{mpsc, oneshot};

use super::jobs::{self, Attempt};
use super::messages::take_messages;
use super::sandbox::{Data, Sandbox};
use super::{ReadOnly, render};
use crate::error::{Outcome, coded, from_request_error};
use crate::executor::Executor;
use crate::locks::{Copies, LockRequest};
use crate::operation::StepGroup;
use crate::plan::{Derived, Fold, Step};
use crate::session::{DATABASES, KeyTypes};

/// A command that a script has called.
pub(super) enum Call {
    Steps(Vec<Step>, Fold),
    Derive(Arc<Derived>),
}

/// A script's access to its locked keys.
pub(super) struct RemoteKeys {
    keys: BTreeSet<Key>,
    /// The reason that the script may not write, if any.
    pub(super) read_only: Option<ReadOnly>,
    calls: mpsc::UnboundedSender<(Call, oneshot::Sender<Reply>)>,
}

impl RemoteKeys {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.keys.contains(key)
    }

    /// Runs a command and waits for its reply. Aborts the script if a request has failed, whose error the client then gets.
    pub(super) fn call(&self, call: Call) -> Result<Reply, Abort> {
        let (sender, reply) = oneshot::channel();
        let _ = self.calls.send((call, sender));
        reply.blocking_recv().map_err(|_| Abort::Host(Reply::Null))
    }
}

/// Returns the keys that a Lua script declares in the database `bucket`. A script gets the error for an invalid name only if it
/// uses that name.
pub(crate) fn declared_keys(key_types: &KeyTypes, script: &Script, bucket: &str) -> BTreeSet<Key> {
    let Program::Lua { keys, .. } = &script.program else { return BTreeSet::new() };
    let database = DATABASES.iter().position(|name| *name == bucket);
    let key = |name: &Bytes| Key::new(key_types.bucket_type(database?, name).ok()?, bucket, name).ok();
    keys.iter().filter_map(key).collect()
}

impl LockRequest {
    pub(crate) fn add_script(
        &mut self,
        key_types: &KeyTypes,
        script: &Script,
        bucket: &str,
        read_only: Option<ReadOnly>,
    ) {
        for key in declared_keys(key_types, script, bucket) {
            self.add(&key, if read_only.is_some() { LockMode::Read } else { LockMode::Write });
        }
        self.copies = Copies::All;
    }
}

impl Executor<'_> {
    /// Locks the declared keys of a script, runs it, and stores its writes.
    pub(super) async fn run_with_locks(
        &mut self,
        script: Script,
        bucket: &'static str,
        read_only: Option<ReadOnly>,
    ) -> Outcome {
        let mut request = LockRequest::default();
        request.add_script(self.key_types, &script, bucket, read_only);
        request.required_by = Some("eval|second-key".to_owned());
        self.lock(request).await?;
        let outcome = self.run_remotely(script, bucket, read_only).await;
        self.commit().await.inspect_err(|_| self.barrier_messages.clear()).and(outcome)
    }

    /// Runs a script in a program that has locked its declared keys. If the script is aborted, so is the program.
    pub(super) async fn run_remotely(
        &mut self,
        script: Script,
        bucket: &'static str,
        read_only: Option<ReadOnly>,
    ) -> Outcome {
        let keys = declared_keys(self.key_types, &script, bucket);
        let (sender, mut calls) = mpsc::unbounded_channel();
        let remote = RemoteKeys { keys, read_only, calls: sender };
        let peer = self.peer;
        let client = script.client;
        let work = move |attempt: &mut Attempt<'_>| -> Result<(Vec<Bytes>, bool), MutationError> {
            let mut sandbox = Sandbox::new(attempt, bucket.as_bytes(), None, Some(peer));
            let encoded = sandbox.run(attempt.interpreter, &script, Data::Remote(&remote))?;
            Ok((encoded, sandbox.is_aborted))
        };
        let finished = jobs::start_blocking(self.server, client, work);
        // The channel closes when the job ends.
        let mut call_count = 0_u64;
        while let Some((call, reply_to)) = calls.recv().await {
            call_count += 1;
            // The script keeps what it needs of a reply in its own memory.
            let mark = self.memory.mark();
            let reply = self.run_call(call).await;
            self.forget_replies(mark);
            if self.program_failure().is_none() {
                let _ = reply_to.send(reply);
            }
        }
        let outcome = match finished.await {
            Ok((encoded, is_aborted)) => self.take_result(encoded, is_aborted),
            Err(PutError::Overloaded) if call_count > 0 => Err(coded(
                "TRYAGAIN",
                format_args!(
                    "the script has timed out after {call_count} calls, each of which takes a round trip because it has several \
                     keys; nothing was changed"
                ),
            )),
            Err(failed) => Err(from_request_error(&RequestError::Put(failed))),
        };
        outcome.inspect_err(|error| self.fail_program(error))
    }

    async fn run_call(&mut self, call: Call) -> Reply {
        match call {
            Call::Steps(mut steps, fold) => {
                self.run_groups(steps.iter_mut().map(|step| StepGroup::single("", step)).collect(), false)
                    .await;
                let replies: Vec<Reply> = steps.into_iter().map(Step::into_reply).collect();
                self.handle
                    .shared
                    .offload
                    .run(fold.collection_bytes(&replies), move || fold.apply(replies))
                    .await
            }
            Call::Derive(derived) => {
                let (Ok(reply) | Err(reply)) = self.derive(&derived).await;
                reply
            }
        }
    }

    /// Returns the reply of a script that has ended, and keeps its messages.
    fn take_result(&mut self, encoded: Vec<Bytes>, is_aborted: bool) -> Outcome {
        let mut result = Ok(gramme_object::Reply::Strings(encoded));
        let messages = take_messages(&mut result);
        let reply = render(result);
        if is_aborted {
            return Err(reply);
        }
        if !self.memory.try_reserve(reply.size() + messages.len()) {
            return Err(crate::error::out_of_memory());
        }
        self.barrier_messages = messages;
        Ok(reply)
    }
}
