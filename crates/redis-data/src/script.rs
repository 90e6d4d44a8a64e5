//! The steps that run a Lua script or a transaction on one key.

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, Program, Script};
use gramme_resp::Reply;

use crate::error::{error, from_command_error};
use crate::plan::{Action, Step};

/// The reason that a script may not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOnly {
    /// The script was sent with `EVAL_RO`, or has the flag `no-writes`.
    Script,
    /// The user may only read the database.
    User,
    /// The bucket's `read_only` property is set.
    Bucket,
}

/// Creates the step that runs a script with one reply.
pub fn script_step(key: Key, script: Script, read_only: Option<ReadOnly>) -> Step {
    Step { read_only, ..Step::new(key, Action::Write(Command::Script(script), render)) }
}

/// Returns `true` if `command` is a Lua script or a transaction.
pub const fn is_script(command: &Command) -> bool {
    matches!(command, Command::Script(_))
}

/// Returns the commands of a transaction, or `None` if `command` is not a transaction.
pub fn transaction_commands(command: &Command) -> Option<&[Vec<Bytes>]> {
    match command {
        Command::Script(Script { program: Program::Transaction { commands, .. }, .. }) => Some(commands),
        _ => None,
    }
}

/// Converts the result of a script to its reply, which the script has already encoded. Returns [`Reply::NullArray`] for a script
/// that must run again [with locks](Script::can_lock).
pub fn render(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    match reply {
        Ok(gramme_object::Reply::Strings(mut replies)) if replies.len() == 1 => {
            Reply::Encoded(replies.swap_remove(0))
        }
        Ok(gramme_object::Reply::Strings(replies)) if replies.is_empty() => Reply::NullArray,
        Ok(_) => error("the script's coordinator sent a malformed reply"),
        Err(failed) => from_command_error(failed),
    }
}
