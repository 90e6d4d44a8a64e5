//! A stand-in for the Lua interpreter.
//!
//! The state machine treats a script's source and replies as opaque bytes. The simulator therefore encodes a
//! [`Routine`] as the source, and the replies of its commands as the script's replies.

use bytes::Bytes;
use gramme_base::Codec;
use gramme_object::{
    Command, CommandError, Content, CrdtOutcome, CrdtWrite, Expiry, MutationError, Program, Replies, Reply,
    Script, ValueView, parse_integer,
};
use gramme_quorum::PutError;
use gramme_step::{ScriptJob, ScriptResult};
use rand::RngExt;

use crate::random::Rng;

/// A script that the simulator can run.
#[derive(Clone, Debug)]
pub(crate) enum Routine {
    /// Runs the commands, and replies like them.
    Run(Vec<Command>),
    /// Reads a string or the given hash field, and overwrites it with the next integer. Replies with that integer.
    Increment(Option<Bytes>),
    /// Deletes the key if it holds the given string. Replies with 1 if it did, and otherwise with 0.
    DeleteIf(Bytes),
}

gramme_base::enums! { Routine { Run(commands) = 0, Increment(field) = 1, DeleteIf(expected) = 2 } }

impl Routine {
    /// Returns the command that runs this routine as a script.
    pub(crate) fn to_command(&self) -> Command {
        let program = Program::Lua { source: Codec::to_bytes(self), keys: Vec::new(), arguments: Vec::new() };
        Command::Script(Script {
            program,
            is_resp3: false,
            client: gramme_object::ScriptClient::default(),
            can_lock: false,
        })
    }

    fn run(&self, write: &mut CrdtWrite) -> Replies {
        match self {
            Self::Run(commands) => commands.iter().map(|command| write.run(command)).collect(),
            Self::Increment(field) => {
                let current = read(write, field.as_ref()).and_then(|text| parse_integer(&text));
                let sum = current.unwrap_or(0) + 1;
                let command = match field {
                    Some(field) => Command::SetFields([(field.clone(), sum.to_string().into())].into()),
                    None => Command::set(Content::from_body(sum.to_string().as_bytes()), Expiry::Never),
                };
                vec![write.run(&command).map(|_| Reply::Number(sum))]
            }
            Self::DeleteIf(expected) => match read(write, None).as_ref() == Some(expected) {
                true => vec![write.run(&Command::Delete)],
                false => vec![Ok(Reply::Number(0))],
            },
        }
    }
}

/// Returns the key's string, or the value of `field` in its hash.
fn read(write: &mut CrdtWrite, field: Option<&Bytes>) -> Option<Bytes> {
    match (write.read()?.0, field) {
        (ValueView::String(content), None) => Some(content.body()),
        (ValueView::Hash(fields), Some(field)) => fields.get(field),
        _ => None,
    }
}

fn decode<T: Codec>(bytes: &Bytes) -> T {
    T::decode_exact(bytes.clone()).unwrap_or_else(|_| unreachable!("the simulator encoded these bytes"))
}

fn interpret(script: &Script, write: &mut CrdtWrite) -> Result<Vec<Bytes>, MutationError> {
    let Program::Lua { source, .. } = &script.program else {
        unreachable!("the simulator sends only routines")
    };
    Ok(decode::<Routine>(source).run(write).iter().map(Codec::to_bytes).collect())
}

/// Runs or fails a job, as the driver's script threads do. Returns the result, and the time in microseconds
/// after which the node receives it. Unless `may_fail` is set, the job succeeds in time.
pub(crate) fn run_job(job: ScriptJob, may_fail: bool, rng: &mut Rng) -> (ScriptResult, u64) {
    let ScriptJob { put, key, mutation, write, .. } = job;
    let outcome: Result<CrdtOutcome, PutError> = match rng.random_range(0..24) {
        0 if may_fail => Err(PutError::Overloaded),
        1 if may_fail && mutation.has_scripts() => Err(MutationError::ScriptTimeout { limit_ms: 100 }.into()),
        _ => write.run_all(&mutation, interpret).map_err(PutError::from),
    };
    // The longest delays exceed both a put's timeout and the time within which a forwarded put must start.
    let max_delay_us: u64 = match rng.random_range(0..48) {
        0 if may_fail => 3_000_000,
        1..7 => 50_000,
        _ => 2_000,
    };
    (ScriptResult { put, key, outcome }, rng.random_range(20..max_delay_us))
}

/// Returns the replies of a put, with the reply of each script replaced by the replies of its routine.
pub(crate) fn unpack_replies(replies: &[Result<Reply, CommandError>]) -> Replies {
    let unpack = |reply: &Result<Reply, CommandError>| -> Replies {
        match reply {
            Ok(Reply::Strings(encoded)) => encoded.iter().map(decode).collect(),
            other => vec![other.clone()],
        }
    };
    replies.iter().flat_map(unpack).collect()
}
