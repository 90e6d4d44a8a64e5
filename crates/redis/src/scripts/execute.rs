//! Sends a connection's scripts to their key's coordinator, or runs them on this node if they cannot write.

use bytes::Bytes;
use gramme_object::{Command, Key, MutationError, Program, Projection, Replies, Script};
use gramme_quorum::PutError;
use gramme_resp::{Reply, Version};
use gramme_runtime::requests::RequestError;

use super::commands::ScriptCommand;
use super::excerpt::{Coverage, PinnedInputs};
use super::jobs::{self, Attempt};
use super::messages::{encode_result, split_messages, take_messages};
use super::sandbox::{Data, Sandbox};
use super::store::UserScripts;
use super::{ReadOnly, is_script, render, script_step, transaction_commands};
use crate::error::{Outcome, from_request_error};
use crate::executor::Executor;
use crate::plan::Entry;

/// The number of runs on excerpts after which a read-only script runs on the whole value.
const MAX_EXCERPT_RUNS: usize = 5;

/// The result of running read-only scripts once.
struct SnapshotRun {
    /// The replies of the scripts before the first miss.
    replies: Replies,
    /// The size of these replies and those of earlier runs.
    reply_bytes: usize,
    /// The inputs of the first script without a reply.
    pinned: Option<PinnedInputs>,
    /// The part of the value for the next run, or `None` for all of it.
    projection: Option<Projection>,
}

/// The result of running commands that include a script.
pub(crate) enum ScriptRun {
    /// Each command has a reply. The causal context is empty if nothing was written.
    Done { replies: Replies, context: Bytes },
    /// A transaction has changed nothing, because one of its commands was aborted with this error.
    Discarded(Reply),
    /// Nothing has run, because there is no memory for the key's value.
    NeedsMemory { bytes: usize },
}

impl Executor<'_> {
    /// Runs commands on one key that include a script.
    pub(crate) async fn run_scripts(
        &self,
        key: &Key,
        commands: &[&Command],
        read_only: Option<ReadOnly>,
        releases_lock: bool,
    ) -> Result<ScriptRun, RequestError> {
        // The writes of a command such as `ZUNIONSTORE` can precede the steps of a transaction.
        let (plain, steps) =
            commands.split_at(commands.iter().take_while(|command| !is_script(command)).count());
        let joined = join_transaction(steps);
        let shortened: Option<Vec<&Command>> =
            joined.as_ref().map(|script| plain.iter().copied().chain([script]).collect());
        let commands = shortened.as_deref().unwrap_or(commands);
        let mut run = match read_only {
            Some(reason) => self.run_on_snapshot(key, commands, reason).await?,
            None => match self.write(key, commands, releases_lock).await {
                Ok(stored) => ScriptRun::Done { replies: stored.replies, context: stored.context },
                Err(RequestError::Put(PutError::ReadOnly)) if commands.iter().copied().all(is_script) => {
                    self.run_on_snapshot(key, commands, ReadOnly::Bucket).await?
                }
                Err(failed) => return Err(failed),
            },
        };
        if let (Some(_), ScriptRun::Done { replies, .. }) = (&joined, &mut run) {
            let aborted = abort_error(replies);
            let own = split_transaction(replies.split_off(plain.len().min(replies.len())));
            match aborted {
                None => replies.extend(own),
                Some(error) if plain.is_empty() => return Ok(ScriptRun::Discarded(error)),
                // The writes before the transaction are stored.
                Some(error) => {
                    let encoded = encode_result(Vec::new(), &error, Version::Resp2);
                    replies
                        .resize(plain.len() + steps.len(), Ok(gramme_object::Reply::Strings(vec![encoded])));
                }
            }
        }
        Ok(run)
    }

    /// Runs scripts on this node, each against the result of one get. See [`super::excerpt`] for the repetitions.
    async fn run_on_snapshot(
        &self,
        key: &Key,
        scripts: &[&Command],
        reason: ReadOnly,
    ) -> Result<ScriptRun, RequestError> {
        let mut projection = Some(Projection::default());
        let mut pinned: Option<PinnedInputs> = None;
        let mut replies = Replies::new();
        let mut reply_bytes = 0_usize;
        let mut runs = 0;
        loop {
            let object = self.get(key, projection.as_ref()).await?.object;
            if let Some(version) = self.required_version(key) {
                let checked = version.condition.check_write(&object);
                checked.map_err(|changed| RequestError::Put(PutError::Rejected(changed.into())))?;
            }
            // The job holds the value while it waits for a thread.
            let mut permit = self.memory.permit();
            let bytes = object.size() + reply_bytes;
            if !permit.try_grow(bytes) {
                return Ok(ScriptRun::NeedsMemory { bytes });
            }
            let fetched = projection.filter(|_| object.is_excerpt());
            if fetched.is_some() && pinned.is_none() {
                let time = self.server.handle.shared.clock.unix_time();
                pinned = Some(PinnedInputs { seed: rand::random(), time });
            }
            let pending: Vec<Command> = scripts[replies.len()..].iter().copied().cloned().collect();
            let client = jobs::client_of(&pending);
            let key = key.clone();
            let peer = self.peer;
            let work = move |attempt: &mut Attempt<'_>| -> Result<SnapshotRun, MutationError> {
                let entry = Entry::from_object(&object);
                let mut sandbox = Sandbox::new(attempt, key.bucket(), Some(key.clone()), Some(peer));
                sandbox.pinned = pinned;
                sandbox.reply_bytes = reply_bytes;
                if let Some(fetched) = fetched.clone() {
                    sandbox.coverage = Coverage::Covered { fetched, reads: Vec::new() };
                }
                let mut run = SnapshotRun { replies: Replies::new(), reply_bytes, pinned, projection: None };
                for command in &pending {
                    let Command::Script(script) = command else { unreachable!("other commands need a put") };
                    let result =
                        sandbox.run(attempt.interpreter, script, Data::Snapshot(entry.as_ref(), reason));
                    if !sandbox.coverage.has_missed() {
                        run.replies.push(Ok(gramme_object::Reply::Strings(result?)));
                        run.reply_bytes = sandbox.reply_bytes;
                        run.pinned = sandbox.pinned;
                        sandbox.coverage.clear_reads();
                        continue;
                    }
                    let needed = sandbox.coverage.next_projection();
                    let fits = needed.as_ref().is_some_and(Projection::is_within_budget);
                    // The first script that has missed may select fewer members than estimated.
                    if fits || run.projection.is_none() {
                        run.projection = needed;
                    }
                    if !fits || result.is_err() {
                        break;
                    }
                }
                Ok(run)
            };
            let run = jobs::run(self.server, client, work).await.map_err(RequestError::Put)?;
            runs = if run.replies.is_empty() { runs + 1 } else { 1 };
            replies.extend(run.replies);
            if replies.len() == scripts.len() {
                return Ok(ScriptRun::Done { replies, context: Bytes::new() });
            }
            reply_bytes = run.reply_bytes;
            pinned = run.pinned;
            projection = run.projection.filter(|_| runs < MAX_EXCERPT_RUNS);
        }
    }

    /// Runs a `SCRIPT` command, or a script whose key is not known.
    pub(crate) async fn run_script_command(&mut self, command: ScriptCommand) -> Outcome {
        let store = UserScripts::new(self.server, self.handle.client_id.clone(), self.connection_id);
        match command {
            ScriptCommand::Eval { script, bucket, read_only } if script.can_lock && self.is_in_program() => {
                self.run_remotely(script, bucket, read_only).await
            }
            ScriptCommand::Eval { script, bucket, read_only } => {
                let first_run =
                    Script { can_lock: script.can_lock && self.locks.is_none(), ..script.clone() };
                let can_lock = first_run.can_lock;
                match self.run_keyless(first_run, bucket, read_only).await? {
                    Reply::NullArray if can_lock => self.run_with_locks(script, bucket, read_only).await,
                    reply => Ok(reply),
                }
            }
            ScriptCommand::Load { source, may_write } => store.load(source, may_write).await.map(Reply::bulk),
            ScriptCommand::Exists(hashes) => {
                let mut replies = Vec::with_capacity(hashes.len());
                for hash in hashes {
                    replies.push(Reply::from(store.find(&hash).await.is_some()));
                }
                Ok(Reply::Array(replies))
            }
            ScriptCommand::Flush => {
                self.flush(&[&store.bucket()]).await?;
                store.expire_leases().await;
                Ok(Reply::OK)
            }
        }
    }

    /// Runs a script on this node. If it accesses a key, runs it again on that key.
    async fn run_keyless(
        &mut self,
        mut script: Script,
        bucket: &'static str,
        read_only: Option<ReadOnly>,
    ) -> Outcome {
        // The first run may be the only one, and must not see a time before the commands that precede it.
        script.client.planned_at_us = self.server.handle.shared.clock.unix_time().as_micros() as u64;
        let first_run = script.clone();
        let peer = self.peer;
        let work = move |attempt: &mut Attempt<'_>| -> Result<(Vec<Bytes>, Option<Key>), MutationError> {
            let mut sandbox = Sandbox::new(attempt, bucket.as_bytes(), None, Some(peer));
            let encoded = sandbox.run(attempt.interpreter, &first_run, Data::without_key(read_only))?;
            Ok((encoded, sandbox.wanted_key))
        };
        loop {
            let finished = jobs::run(self.server, script.client, work.clone()).await;
            let (encoded, wanted_key) =
                finished.map_err(|failed| from_request_error(&RequestError::Put(failed)))?;
            if let Some(key) = wanted_key {
                let mut step = script_step(key, script, read_only);
                self.run_steps(std::slice::from_mut(&mut step)).await;
                self.barrier_messages = std::mem::take(&mut step.messages);
                return Ok(step.into_reply());
            }
            let mut result = Ok(gramme_object::Reply::Strings(encoded));
            let messages = take_messages(&mut result);
            let reply = render(result);
            let bytes = reply.size() + messages.len();
            if let Some((messages, reply)) = self.reserve_or_wait(bytes, (messages, reply)).await? {
                self.barrier_messages = messages;
                return Ok(reply);
            }
        }
    }
}

/// Joins the steps of a transaction, each of which holds one Redis command, into one script. Returns `None` if
/// `commands` are not such steps.
fn join_transaction(commands: &[&Command]) -> Option<Command> {
    let Command::Script(Script { program: Program::Transaction { version, .. }, is_resp3, client, .. }) =
        commands.first()?
    else {
        return None;
    };
    let parts: Vec<&[Vec<Bytes>]> =
        commands.iter().copied().map(transaction_commands).collect::<Option<_>>()?;
    Some(Command::Script(Script {
        program: Program::Transaction { commands: parts.concat(), version: *version },
        is_resp3: *is_resp3,
        client: *client,
        can_lock: false,
    }))
}

/// Returns the error of a joined transaction if it was aborted.
fn abort_error(replies: &Replies) -> Option<Reply> {
    let Some(Ok(gramme_object::Reply::Strings(encoded))) = replies.last() else { return None };
    let [marker, error] = &encoded[..] else { return None };
    let mut error = marker.is_empty().then(|| error.clone())?;
    split_messages(&mut error);
    let text = error.strip_prefix(b"-")?;
    // Every step on the key gets this error, and a command with several keys passes it on as its own.
    let text = String::from_utf8_lossy(text.trim_ascii_end());
    Some(Reply::Error(format!(
        "{text}. This applies to one key, which is unchanged; other keys may have been written"
    )))
}

/// Converts the reply of a joined transaction to one reply for each of its steps.
fn split_transaction(mut replies: Replies) -> Replies {
    let Some(Ok(gramme_object::Reply::Strings(encoded))) = replies.pop() else { return Replies::new() };
    encoded.into_iter().map(|reply| Ok(gramme_object::Reply::Strings(vec![reply]))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transaction(names: &[&'static str]) -> Command {
        let commands = names.iter().map(|name| vec![Bytes::from(*name)]).collect();
        Command::Script(Script {
            program: Program::Transaction {
                commands,
                version: gramme_object::RequiredVersion(gramme_base::ClusterVersion::TEST_NEXT),
            },
            is_resp3: true,
            client: gramme_object::ScriptClient::default(),
            can_lock: false,
        })
    }

    #[test]
    fn steps_of_transaction_run_as_one_script() {
        let steps = [transaction(&["a"]), transaction(&["b"])];
        assert_eq!(join_transaction(&steps.each_ref()), Some(transaction(&["a", "b"])));
        assert_eq!(join_transaction(&[&steps[0], &Command::Delete]), None);
        let encoded = [Bytes::from(":1\r\n"), Bytes::from(":2\r\n")];
        let replies = split_transaction(vec![Ok(gramme_object::Reply::Strings(encoded.to_vec()))]);
        assert_eq!(replies.into_iter().map(render).collect::<Vec<_>>(), encoded.map(Reply::Encoded));
    }

    #[test]
    fn abort_differs_from_failed_command() {
        let error_after = |first: &'static str| {
            let encoded = vec![Bytes::from(first), Bytes::from("\0\0\0\0-ERR no\r\n")];
            abort_error(&vec![Ok(gramme_object::Reply::Strings(encoded))])
        };
        let expected =
            "ERR no. This applies to one key, which is unchanged; other keys may have been written";
        assert_eq!(error_after(""), Some(Reply::Error(expected.to_owned())));
        assert_eq!(error_after(":1\r\n"), None);
    }
}
