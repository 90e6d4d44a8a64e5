//! Sends a connection's scripts to their key's coordinator, or runs them on this node if they cannot write.

use bytes::Bytes;
use gramme_object::{Command, Key, MutationError, Program, Replies, Script};
use gramme_quorum::PutError;
use gramme_resp::Reply;
use gramme_runtime::requests::RequestError;

use super::commands::ScriptCommand;
use super::jobs::{self, Attempt};
use super::sandbox::{Data, Sandbox};
use super::{ReadOnly, is_script, render, script_step, store, transaction_commands};
use crate::error::{Outcome, from_request_error};
use crate::executor::Executor;
use crate::plan::{Entry, Fold};

impl Executor<'_> {
    /// Runs commands on one key that include a script. Returns a reply for each, and the causal context of the
    /// write, which is empty if nothing was written.
    pub(crate) async fn run_scripts(
        &self,
        key: &Key,
        commands: &[&Command],
        read_only: Option<ReadOnly>,
    ) -> Result<(Replies, Bytes), RequestError> {
        let joined = join_transaction(commands);
        let joined = joined.as_ref();
        let commands = joined.as_ref().map_or(commands, std::slice::from_ref);
        let (replies, context) = match read_only {
            Some(reason) => (self.run_on_snapshot(key, commands, reason).await?, Bytes::new()),
            None => match self.write(key, commands).await {
                Ok(stored) => (stored.replies, stored.context),
                Err(RequestError::Put(PutError::ReadOnly)) if commands.iter().copied().all(is_script) => {
                    (self.run_on_snapshot(key, commands, ReadOnly::Bucket).await?, Bytes::new())
                }
                Err(failed) => return Err(failed),
            },
        };
        Ok((if joined.is_some() { split_transaction(replies) } else { replies }, context))
    }

    /// Runs scripts on this node against the result of one get.
    async fn run_on_snapshot(
        &self,
        key: &Key,
        scripts: &[&Command],
        reason: ReadOnly,
    ) -> Result<Replies, RequestError> {
        let found = self.get(key, None).await?;
        if let Some(version) = self.required_version() {
            let checked = version.condition.check_write(&found.object);
            checked.map_err(|changed| RequestError::Put(PutError::Rejected(changed.into())))?;
        }
        debug_assert!(scripts.iter().copied().all(is_script), "other commands need a put");
        let scripts: Vec<Command> = scripts.iter().copied().cloned().collect();
        let (entry, key, peer) = (Entry::from_object(&found.object), key.clone(), self.peer);
        let work = move |attempt: &mut Attempt<'_>| -> Result<Replies, MutationError> {
            let mut sandbox = Sandbox::new(attempt, key.bucket(), Some(key.clone()), Some(peer));
            let mut replies = Replies::new();
            for command in &scripts {
                if let Command::Script(script) = command {
                    let encoded =
                        sandbox.run(attempt.interpreter, script, Data::Snapshot(entry.as_ref(), reason))?;
                    replies.push(Ok(gramme_object::Reply::Strings(encoded)));
                }
            }
            Ok(replies)
        };
        jobs::run(self.server, work).await.map_err(RequestError::Put)
    }

    /// Runs a `SCRIPT` command, or a script without keys.
    pub(crate) async fn run_script_command(&mut self, command: ScriptCommand) -> Outcome {
        match command {
            ScriptCommand::Eval { script, bucket, read_only } => {
                self.run_keyless(script, bucket, read_only).await
            }
            ScriptCommand::Load { source, may_write } => {
                store::load(self.server, &self.client_id, source, may_write).await.map(Reply::bulk)
            }
            ScriptCommand::Exists(hashes) => {
                let mut replies = Vec::with_capacity(hashes.len());
                for hash in hashes {
                    replies.push(Reply::from(store::find(self.server, &hash).await.is_some()));
                }
                Ok(Reply::Array(replies))
            }
            ScriptCommand::Flush => {
                self.flush(&[store::BUCKET]).await?;
                self.server.scripts.store.expire_leases().await;
                Ok(Reply::OK)
            }
        }
    }

    /// Runs a script without `KEYS` on this node. If it accesses a key, runs it again on that key.
    async fn run_keyless(
        &mut self,
        script: Script,
        bucket: &'static str,
        read_only: Option<ReadOnly>,
    ) -> Outcome {
        let (first_run, peer) = (script.clone(), self.peer);
        let work = move |attempt: &mut Attempt<'_>| -> Result<(Vec<Bytes>, Option<Key>), MutationError> {
            let mut sandbox = Sandbox::new(attempt, bucket.as_bytes(), None, Some(peer));
            let encoded =
                sandbox.run(attempt.interpreter, &first_run, Data::Snapshot(None, ReadOnly::Script))?;
            Ok((encoded, sandbox.wanted_key))
        };
        let finished = jobs::run(self.server, work).await;
        match finished.map_err(|failed| from_request_error(&RequestError::Put(failed)))? {
            (_, Some(key)) => {
                Ok(Fold::First.apply(self.run(vec![script_step(key, script, read_only)]).await))
            }
            (encoded, None) => {
                let reply = render(Ok(gramme_object::Reply::Strings(encoded)));
                self.reserve_memory(reply.size()).await?;
                Ok(reply)
            }
        }
    }
}

/// Joins the steps of a transaction, each of which holds one Redis command, into one script. Returns `None` if
/// `commands` are not such steps.
fn join_transaction(commands: &[&Command]) -> Option<Command> {
    let Command::Script(Script { is_resp3, .. }) = commands.first()? else { return None };
    let parts: Vec<&[Vec<Bytes>]> =
        commands.iter().copied().map(transaction_commands).collect::<Option<_>>()?;
    Some(Command::Script(Script { program: Program::Transaction(parts.concat()), is_resp3: *is_resp3 }))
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
        Command::Script(Script { program: Program::Transaction(commands), is_resp3: true })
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
}
