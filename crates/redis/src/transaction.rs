//! `MULTI` blocks and `WATCH`.
//!
//! The commands of a block are first planned like any others. If a key's commands then do not form exactly one
//! get or one put, they are replaced by a transaction that the key's coordinator runs like a script. A
//! command with several keys, such as `DEL a b`, contributes one single-key command to each transaction.
//!
//! `WATCH` reads the key and records its version. `EXEC` sends the whole block as one transaction, with that
//! version as its precondition. Both are barriers, so the connection plans no later command until they have run.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gramme_object::{Command, ETag, Key, Precondition, Program, Script, limits};
use gramme_pubsub::Message;
use gramme_redis_data::unsupported::unsupported;
use gramme_resp::{Reply, Version};

use crate::error::{Outcome, coded, error, too_large};
use crate::executor::Executor;
use crate::plan::{Action, BarrierCommand, Fold, Plan, Step};
use crate::pubsub::{self, PubSubCommand};
use crate::scripts::commands::ScriptCommand;
use crate::scripts::{ReadOnly, max_job_bytes, script_step};
use crate::session::{Args, Multi, Session};

/// The effect of a connection's `WATCH` commands on its next `EXEC`.
#[derive(Clone)]
pub(crate) enum Watch {
    Key(Arc<WatchedKey>),
    /// A version could not be recorded, so `EXEC` must assume that the key has changed.
    Failed,
    /// The client tried to watch a second key, so `EXEC` fails.
    Rejected,
}

pub(crate) struct WatchedKey {
    pub(crate) key: Key,
    /// The version that the first successful `WATCH` has read.
    pub(crate) version: OnceLock<WatchedVersion>,
}

pub(crate) struct WatchedVersion {
    /// The signed causal context of the read.
    pub(crate) context: Bytes,
    /// The condition that holds as long as the key is unchanged.
    pub(crate) condition: Precondition,
}

/// A `MULTI` block that runs only if the watched key is unchanged.
pub(crate) struct WatchedBlock {
    watched: Arc<WatchedKey>,
    /// The reply to each command, or `None` if the next step provides it.
    replies: Vec<Option<Reply>>,
    steps: Vec<Step>,
    /// The messages to publish if the block runs, each with the index of its reply.
    messages: Vec<(usize, Message)>,
}

pub(crate) fn multi(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.session.state.multi.is_some() {
        return Err(error("MULTI calls can not be nested"));
    }
    args.session.state.multi = Some(Multi::default());
    Ok(Reply::OK.into())
}

pub(crate) fn discard(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.state.multi.take().ok_or_else(|| error("DISCARD without MULTI"))?;
    unwatch(args)
}

pub(crate) fn unwatch(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.state.watch = None;
    Ok(Reply::OK.into())
}

pub(crate) fn watch(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.session.state.multi.is_some() {
        return Err(error("WATCH inside MULTI is not allowed"));
    }
    // If this command fails, `EXEC` must not run unguarded.
    let earlier = args.session.state.watch.replace(Watch::Failed);
    let (key, mut has_second_key) = (args.key()?, false);
    while args.arguments.len() > 0 {
        has_second_key |= args.key()? != key;
    }
    let watch = match earlier {
        _ if has_second_key => None,
        None => Some(Watch::Key(Arc::new(WatchedKey { key, version: OnceLock::new() }))),
        Some(Watch::Key(watched)) if watched.key == key => Some(Watch::Key(watched)),
        Some(Watch::Key(watched)) if watched.version.get().is_some() => None,
        // Clients do not send `UNWATCH` after a failed `WATCH`. If later ones failed too, a pooled connection
        // would never reach the `EXEC` that clears its state.
        Some(Watch::Key(_)) => Some(Watch::Failed),
        failed => failed,
    };
    args.session.state.watch = Some(watch.clone().unwrap_or(Watch::Rejected));
    match watch {
        None => Err(second_key(args.session)),
        Some(Watch::Key(watched)) => Ok(BarrierCommand::Watch(watched).into()),
        Some(_) => Ok(Reply::OK.into()),
    }
}

fn second_key(session: &Session) -> Reply {
    let reason = "a connection can watch only one key, and its transaction can access only that key; nothing was changed";
    unsupported(session, "watch|second-key", reason)
}

/// Returns the error of an `EXEC` after a command could not be queued.
pub(crate) fn aborted() -> Reply {
    coded("EXECABORT", "Transaction discarded because of previous errors.")
}

/// Changes the plans of a block, so that the commands on each key run atomically. `commands` are the arguments
/// from which they were planned.
pub(crate) fn make_atomic(
    session: &Session,
    block: &mut [(Plan, Version)],
    commands: &[Vec<Bytes>],
) -> Outcome<()> {
    let plans: Vec<&Plan> = block.iter().map(|(plan, _)| plan).collect();
    for group in split_groups(&plans, session.server.handle.shared.max_value_bytes) {
        let own = group.positions.iter().map(|&(at, nth)| match &block[at].0 {
            Plan::Steps(_, Fold::Sets(_)) => {
                vec![Bytes::from_static(b"smembers"), Bytes::copy_from_slice(group.key.key())]
            }
            Plan::Steps(steps, _) => single_key_command(&commands[at], nth, steps.len()),
            _ => commands[at].clone(),
        });
        let steps = transaction_steps(session, &group.key, group.multi, own.collect(), group.read_only)?;
        for ((at, nth), step) in group.positions.into_iter().zip(steps) {
            if let Plan::Steps(planned, _) = &mut block[at].0 {
                planned[nth] = step;
            }
        }
    }
    Ok(())
}

/// Returns the command for step `nth` of a command with `count` steps, each of which has equally many arguments.
fn single_key_command(words: &[Bytes], nth: usize, count: usize) -> Vec<Bytes> {
    let width = (words.len() - 1) / count;
    [&words[..1], &words[1 + nth * width..][..width]].concat()
}

/// Converts the plans of a block to the single plan of an `EXEC` after `WATCH`.
pub(crate) fn plan_watched(
    session: &Session,
    watch: Watch,
    block: impl Iterator<Item = (Plan, Vec<Bytes>)>,
) -> Outcome<Plan> {
    let watched = match watch {
        // After a change of `strict_keys`, the name may refer to another stored key.
        Watch::Key(watched)
            if watched.version.get().is_some() && session.key_types.refers_to(&watched.key) =>
        {
            watched
        }
        Watch::Key(_) | Watch::Failed => return Ok(Reply::NullArray.into()),
        Watch::Rejected => return Err(second_key(session)),
    };
    let (mut replies, mut commands, mut read_only) = (Vec::new(), Vec::new(), Some(ReadOnly::Script));
    let mut messages = Vec::new();
    for (plan, words) in block {
        match plan {
            Plan::Done(reply) => {
                replies.push(Some(reply));
                continue;
            }
            Plan::Steps(steps, _) if steps.iter().all(|step| step.key == watched.key) => {
                read_only = steps.iter().fold(read_only, with_step);
            }
            Plan::Barrier(barrier) => match *barrier {
                BarrierCommand::Script(ScriptCommand::Eval { bucket, read_only: own, .. })
                    if bucket.as_bytes() == watched.key.bucket() =>
                {
                    read_only = combine(read_only, own);
                }
                BarrierCommand::Info(report) => {
                    replies.push(Some(report.finish(&session.server)));
                    continue;
                }
                _ => return Err(second_key(session)),
            },
            Plan::Steps(..) => return Err(second_key(session)),
            Plan::PubSub(command) => {
                let PubSubCommand::Publish(message) = *command else {
                    return Err(unsupported(
                        session,
                        "watch|pubsub",
                        "run PUBSUB outside the transaction; nothing was changed",
                    ));
                };
                messages.push((replies.len(), message));
                replies.push(Some(Reply::Null));
                continue;
            }
        }
        replies.push(None);
        commands.push(words);
    }
    if commands.is_empty() {
        // The version is checked together with a step.
        commands.push(vec![Bytes::from_static(b"ping")]);
    }
    let steps = transaction_steps(session, &watched.key, Some(0), commands, read_only)?;
    Ok(BarrierCommand::Exec(WatchedBlock { watched, replies, steps, messages }).into())
}

/// Returns one step for each command. The executor sends them as one script.
fn transaction_steps(
    session: &Session,
    key: &Key,
    multi: Option<usize>,
    commands: Vec<Vec<Bytes>>,
    read_only: Option<ReadOnly>,
) -> Outcome<Vec<Step>> {
    let is_resp3 = session.state.version == Version::Resp3;
    let script = |words| Script { program: Program::Transaction(vec![words]), is_resp3 };
    let scripts: Vec<Script> = commands.into_iter().map(script).collect();
    let limit = max_job_bytes(session.server.handle.shared.max_value_bytes);
    if scripts.iter().map(Script::size).sum::<usize>() > limit {
        let text = format!(
            "a transaction's commands on one key must have at most {limit} bytes; nothing was changed"
        );
        return Err(too_large(&session.server, &session.peer.ip(), text));
    }
    Ok(scripts
        .into_iter()
        .map(|script| Step { multi, ..script_step(key.clone(), script, read_only) })
        .collect())
}

/// Returns the reason that a transaction cannot write, given the reasons of two of its parts.
const fn combine(one: Option<ReadOnly>, other: Option<ReadOnly>) -> Option<ReadOnly> {
    match (one, other) {
        (None, _) | (_, None) => None,
        (Some(ReadOnly::Script), reason) | (reason, _) => reason,
    }
}

fn with_step(read_only: Option<ReadOnly>, step: &Step) -> Option<ReadOnly> {
    if matches!(step.action, Action::Read(_)) { read_only } else { combine(read_only, step.read_only) }
}

/// The index of a command in its block, and that of a step in the command.
type Position = (usize, usize);

/// The commands of a block on one key that must run as a transaction.
struct Group {
    key: Key,
    multi: Option<usize>,
    positions: Vec<Position>,
    read_only: Option<ReadOnly>,
}

/// Returns the commands of each key whose steps would be split into several requests.
///
/// Does not group commands across a barrier.
fn split_groups(plans: &[&Plan], max_value_bytes: usize) -> Vec<Group> {
    let mut by_key: BTreeMap<(usize, &Key), Vec<(Position, &Step)>> = BTreeMap::new();
    let mut barriers = 0;
    for (at, plan) in plans.iter().enumerate() {
        barriers += usize::from(plan.is_barrier());
        let Plan::Steps(steps, _) = plan else { continue };
        for (nth, step) in steps.iter().enumerate() {
            by_key.entry((barriers, &step.key)).or_default().push(((at, nth), step));
        }
    }
    let groups = by_key.into_iter().filter_map(|((_, key), uses)| {
        let (positions, steps): (Vec<Position>, Vec<&Step>) = uses.into_iter().unzip();
        if is_one_request(&steps, max_value_bytes) {
            return None;
        }
        let read_only = steps.iter().copied().fold(Some(ReadOnly::Script), with_step);
        Some(Group { key: key.clone(), multi: steps.first()?.multi, positions, read_only })
    });
    groups.collect()
}

/// Returns `true` if the executor combines a block's steps on one key into a single get or put.
fn is_one_request(steps: &[&Step], max_value_bytes: usize) -> bool {
    let commands = steps.iter().map(|step| match &step.action {
        Action::Write(command, _) if step.read_only.is_none() => Some(command),
        _ => None,
    });
    match commands.collect::<Option<Vec<&Command>>>().as_deref() {
        Some([earlier @ .., _]) => {
            earlier.len() < limits::MAX_COMMANDS
                && !earlier.iter().copied().any(Command::returns_string)
                && earlier.iter().copied().map(Command::size).sum::<usize>() <= max_value_bytes
        }
        _ => steps.len() == 1 || steps.iter().all(|step| matches!(step.action, Action::Read(_))),
    }
}

impl Executor<'_> {
    /// Records the current version of a watched key, unless an earlier `WATCH` has done so.
    pub(crate) async fn watch(&mut self, watched: &WatchedKey) -> Outcome {
        if watched.version.get().is_none() {
            let found =
                self.get(&watched.key, None).await.map_err(|failed| self.fail(&watched.key, &failed))?;
            let condition = Precondition {
                covered_by: Some(found.object.context().clone()),
                // Expiry creates no version.
                if_match: found.object.has_value().then(|| vec![ETag::Any]),
                ..Precondition::default()
            };
            watched.version.get_or_init(|| WatchedVersion { context: found.context, condition });
        }
        Ok(Reply::OK)
    }

    /// Runs a block if its watched key is unchanged, and returns the reply to `EXEC`.
    pub(crate) async fn exec(&mut self, block: WatchedBlock) -> Outcome {
        let WatchedBlock { watched, mut replies, steps, messages } = block;
        (self.watched, self.is_guarded) = (Some(watched), true);
        let mut results = self.run(steps).await;
        // The replies of a transaction that has run are encoded, including its errors.
        if let Some(failed) = results.iter().position(|reply| !matches!(reply, Reply::Encoded(_))) {
            return Err(results.swap_remove(failed));
        }
        self.state.has_run_watched_block = true;
        for (at, message) in messages {
            replies[at] = Some(pubsub::send(self.server, self.state, message).await);
        }
        let mut results = results.into_iter();
        Ok(Reply::Array(replies.into_iter().filter_map(|reply| reply.or_else(|| results.next())).collect()))
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::{Content, Expiry, REDIS_TYPE};

    use gramme_redis_data::plan::passthrough;

    use super::*;
    use crate::executor::count_requests;
    use crate::plan::{Query, type_reply};

    const MAX_VALUE_BYTES: usize = 8;

    /// Plans a command that is given as a letter for its kind, followed by one letter for each key.
    fn plan(command: &str) -> Plan {
        let step = |name: &u8| {
            let key = Key::new(REDIS_TYPE, "0", [*name]).expect("valid parts");
            let write = |command| Step::new(key.clone(), Action::Write(command, passthrough));
            let eval = |read_only| {
                let program = Program::Lua { source: Bytes::new(), keys: Vec::new(), arguments: Vec::new() };
                script_step(key.clone(), Script { program, is_resp3: false }, read_only)
            };
            let step = match &command[..1] {
                "R" => Step::new(key.clone(), Action::Read(Query::summary(type_reply))),
                "D" => write(Command::Delete),
                "G" => write(Command::GetDel),
                "S" => write(Command::set(Content::from_body(b"12345"), Expiry::Never)),
                "E" => eval(None),
                "O" => eval(Some(ReadOnly::Script)),
                _ => eval(Some(ReadOnly::User)),
            };
            Step { multi: Some(0), ..step }
        };
        match command {
            "|" => BarrierCommand::DbSize("0").into(),
            _ => Plan::Steps(command.as_bytes()[1..].iter().map(step).collect(), Fold::First),
        }
    }

    fn groups(block: &str) -> Vec<(Vec<usize>, Option<ReadOnly>)> {
        let plans: Vec<Plan> = block.split_whitespace().map(plan).collect();
        let groups = split_groups(&plans.iter().collect::<Vec<_>>(), MAX_VALUE_BYTES);
        groups
            .into_iter()
            .map(|group| (group.positions.iter().map(|(at, _)| *at).collect(), group.read_only))
            .collect()
    }

    #[test]
    fn blocks_without_transaction_need_one_request() {
        let (deletes, reads) = ("Da ".repeat(limits::MAX_COMMANDS), "Ra ".repeat(200));
        for block in ["Da Ga", "Sa Sa", "Ea Da Ea", "Oa", "Daa", &deletes, &reads] {
            assert!(groups(block).is_empty(), "{block}");
            let steps = block.split_whitespace().flat_map(|command| match plan(command) {
                Plan::Steps(steps, _) => steps,
                _ => Vec::new(),
            });
            assert_eq!(count_requests(steps.collect(), MAX_VALUE_BYTES), 1, "{block}");
        }
    }

    #[test]
    fn commands_that_would_be_split_form_transaction() {
        for block in ["Ra Da", "Ga Da", "Ra Dab", "Rba Da", "Oa Ea"] {
            assert_eq!(groups(block), [(vec![0, 1], None)], "{block}");
        }
        assert_eq!(groups("Sa Sa Sa"), [(vec![0, 1, 2], None)]);
        assert_eq!(groups(&"Da ".repeat(limits::MAX_COMMANDS + 1)).len(), 1);
        assert_eq!(groups("Ra Rb Db Dc Da"), [(vec![0, 4], None), (vec![1, 2], None)]);
    }

    #[test]
    fn transaction_spans_neither_keys_nor_barriers() {
        assert_eq!(groups("Rab Dba"), [(vec![0, 1], None), (vec![0, 1], None)]);
        assert_eq!(groups("Ra | Ra Da"), [(vec![2, 3], None)]);
    }

    #[test]
    fn transaction_of_reader_never_writes() {
        assert_eq!(groups("Ra Oa"), [(vec![0, 1], Some(ReadOnly::Script))]);
        for block in ["Ra Ua", "Oa Ua", "Ua Oa"] {
            assert_eq!(groups(block), [(vec![0, 1], Some(ReadOnly::User))], "{block}");
        }
    }

    #[test]
    fn commands_are_split_by_key() {
        let words = |line: &'static str| line.split(' ').map(Bytes::from).collect::<Vec<_>>();
        assert_eq!(single_key_command(&words("del a b c"), 2, 3), words("del c"));
        assert_eq!(single_key_command(&words("mset a 1 b 2"), 1, 2), words("mset b 2"));
        assert_eq!(single_key_command(&words("set a 1 nx"), 0, 1), words("set a 1 nx"));
    }
}
