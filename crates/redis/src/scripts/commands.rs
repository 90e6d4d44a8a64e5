//! The commands `EVAL`, `EVALSHA`, their `_RO` forms, and `SCRIPT`.
//!
//! Planning cannot wait for the script store. [`resolve`] therefore runs first, and rewrites an `EVALSHA` of a
//! known script to an `EVAL`. A transaction then holds the source of its scripts, and a coordinator never needs
//! the store.

use bytes::Bytes;
use gramme_api::Role;
use gramme_base::ClusterVersion;
use gramme_config::config::AUDIT_TARGET;
use gramme_object::{Key, Program, Script, parse_integer};
use gramme_resp::Version;
use gramme_runtime::access::Permission;

use super::store::{self, UserScripts};
use super::{ReadOnly, declared_keys};
use crate::error::{Outcome, coded, error, from_auth_error, not_an_integer, syntax};
use crate::plan::{BarrierCommand, Plan};
use crate::session::{Args, DATABASES, Session};
use crate::table::CommandSpec;

/// A command that needs the script store or the script threads, and has no key.
pub(crate) enum ScriptCommand {
    /// A script whose key is not known, if it has one.
    Eval {
        script: Script,
        bucket: &'static str,
        read_only: Option<ReadOnly>,
    },
    Load {
        source: Bytes,
        may_write: bool,
    },
    Exists(Vec<Bytes>),
    Flush,
}

impl From<ScriptCommand> for Plan {
    fn from(command: ScriptCommand) -> Self {
        BarrierCommand::Script(command).into()
    }
}

/// A parsed `EVAL` or `EVAL_RO` command.
pub(super) struct Eval {
    pub(super) source: Bytes,
    pub(super) keys: Vec<Bytes>,
    pub(super) arguments: Vec<Bytes>,
    pub(super) is_read_only: bool,
}

/// Looks up the script of an `EVALSHA`, or stores that of an `EVAL`. Returns the command to plan instead of
/// `spec`, and changes `words` accordingly.
pub(crate) async fn resolve(
    session: &Session,
    spec: &'static CommandSpec,
    words: &mut [Bytes],
) -> &'static CommandSpec {
    // `EXEC` will reject the command, so it must have no effect now.
    let selected = session.state.multi.as_ref().and_then(|multi| multi.database);
    if selected.is_some_and(|database| !session.may_read(DATABASES[database].as_bytes())) {
        return spec;
    }
    let store = UserScripts::new(&session.server, session.client_id(), session.id);
    match (spec.name(), words) {
        ("eval" | "eval_ro", [_, source, ..]) => store.remember(source).await,
        // A later command of the transaction is resolved before `SCRIPT LOAD` runs.
        ("script", [_, word, source])
            if session.state.multi.is_some() && word.eq_ignore_ascii_case(b"load") =>
        {
            store.remember(source).await;
        }
        (by_hash @ ("evalsha" | "evalsha_ro"), [name, script, ..]) => {
            let by_source: &'static [u8] = if by_hash == "evalsha" { b"eval" } else { b"eval_ro" };
            if let Some(source) = store.find(script).await {
                *name = Bytes::from_static(by_source);
                *script = source;
                return CommandSpec::by_name(by_source).unwrap_or(spec);
            }
        }
        _ => {}
    }
    spec
}

/// Splits the arguments that follow a script into its keys and its other arguments.
pub(crate) fn split_keys(arguments: &[Bytes]) -> Outcome<(&[Bytes], &[Bytes])> {
    let (count, rest) = arguments.split_first().ok_or_else(syntax)?;
    let count = parse_integer(count).ok_or_else(not_an_integer)?;
    let count = usize::try_from(count).map_err(|_| error("Number of keys can't be negative"))?;
    rest.split_at_checked(count).ok_or_else(|| error("Number of keys can't be greater than number of args"))
}

fn parse(arguments: &[Bytes], is_ro_command: bool) -> Outcome<Eval> {
    let (source, rest) = arguments.split_first().ok_or_else(syntax)?;
    let (keys, arguments) = split_keys(rest)?;
    let no_writes = gramme_lua::flags(source)?.no_writes;
    if is_ro_command && !no_writes && source.starts_with(b"#!") {
        return Err(error("Can not execute a script with write flag using *_ro command."));
    }
    let is_read_only = is_ro_command || no_writes;
    Ok(Eval { source: source.clone(), keys: keys.to_vec(), arguments: arguments.to_vec(), is_read_only })
}

/// Parses a command of a transaction. Returns `None` if it is not `EVAL` or `EVAL_RO`.
pub(super) fn parse_queued(words: &[Bytes]) -> Option<Outcome<Eval>> {
    let (name, arguments) = words.split_first()?;
    let is_ro_command = name.eq_ignore_ascii_case(b"eval_ro");
    (is_ro_command || name.eq_ignore_ascii_case(b"eval")).then(|| parse(arguments, is_ro_command))
}

/// Plans a script without its key, which [`locate`](super::locate()) then adds.
pub(crate) fn eval(args: &mut Args<'_>) -> Outcome<Plan> {
    let Eval { source, keys, arguments, is_read_only } =
        parse(args.arguments.as_slice(), args.name == "eval_ro")?;
    let read_only = match is_read_only {
        true => Some(ReadOnly::Script),
        false => (!args.session.may_write()).then_some(ReadOnly::User),
    };
    let is_resp3 = args.session.state.version == Version::Resp3;
    let bucket = args.session.bucket();
    let has_several_keys = keys.len() > 1;
    let program = Program::Lua { source, keys, arguments };
    let mut script = Script { program, is_resp3, client: args.session.script_client(), can_lock: false };
    if has_several_keys && args.session.handle.shared.cluster_version() >= ClusterVersion::SECOND {
        let keys = declared_keys(&args.session.key_types, &script, bucket);
        script.can_lock = keys.len() > 1 && !keys.iter().any(Key::is_strict);
    }
    Ok(ScriptCommand::Eval { script, bucket, read_only }.into())
}

/// Handles an `EVALSHA` whose script [`resolve`] has not found.
pub(crate) fn evalsha(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.bytes()?.len() == store::HASH_DIGITS {
        split_keys(args.arguments.as_slice())?;
    }
    // Clients recognize this error by its text.
    Err(coded("NOSCRIPT", "No matching script. Please use EVAL."))
}

pub(crate) fn script(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    match (&*word.lower, args.arguments.len()) {
        ("load", 1) => {
            Ok(ScriptCommand::Load { source: args.bytes()?, may_write: args.session.may_write() }.into())
        }
        ("exists", 1..) => Ok(ScriptCommand::Exists(args.rest()).into()),
        ("flush", _) => flush(args),
        ("kill", 0) => Err(coded("NOTBUSY", "No scripts in execution right now.")),
        _ => Err(args.bad_subcommand(&word, &["load", "exists", "flush", "kill"])),
    }
}

fn flush(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.word().is_some_and(|word| !matches!(&*word.lower, "sync" | "async")) || args.arguments.len() > 0 {
        return Err(error("SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    let session = &mut *args.session;
    let allowed = session.authorize(Permission::Bucket(Role::Write, Some(session.bucket().as_bytes())));
    allowed.map_err(|auth_error| from_auth_error(session, "script|flush", &auth_error))?;
    let user = session.user();
    let peer = session.peer.ip();
    tracing::info!(target: AUDIT_TARGET, user, %peer, "audit: deletion of the user's scripts requested");
    Ok(ScriptCommand::Flush.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &'static str) -> Vec<Bytes> {
        line.split(' ').map(Bytes::from).collect()
    }

    #[test]
    fn number_of_keys_is_checked_as_in_redis() {
        let counts = |line| split_keys(&words(line)).map(|(keys, arguments)| (keys.len(), arguments.len()));
        assert_eq!(counts("0"), Ok((0, 0)));
        assert_eq!(counts("2 a b c"), Ok((2, 1)));
        assert_eq!(counts("x"), Err(not_an_integer()));
        assert_eq!(counts("-1"), Err(error("Number of keys can't be negative")));
        assert_eq!(counts("2 a"), Err(error("Number of keys can't be greater than number of args")));
    }

    #[test]
    fn malformed_commands_of_transactions_are_errors() {
        let parsed = |line| parse_queued(&words(line)).map(|eval| eval.ok().map(|eval| eval.is_read_only));
        assert!(parse_queued(&[]).is_none());
        assert_eq!(parsed("get k"), None);
        assert_eq!([parsed("eval"), parsed("eval x"), parsed("eval x 1")], [Some(None); 3]);
        assert_eq!([parsed("EVAL x 1 k"), parsed("Eval_Ro x 0")], [Some(Some(false)), Some(Some(true))]);
    }
}
