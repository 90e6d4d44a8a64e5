//! The library functions that are written in Rust.
//!
//! An error that `mlua` raises is an opaque object, but scripts expect a string. These functions therefore return a
//! status before their results, and wrappers in `prelude.lua` raise the error. They read tables without metamethods, so
//! they never run a script's code, and their recursion cannot be nested.

mod bit;
mod json;
mod json_decode;
mod msgpack;
mod structs;

use std::rc::Rc;

use gramme_resp::Version;
use mlua::{BorrowedBytes, Lua, MultiValue, Table, Value};

pub(crate) use self::json::JsonSettings;
use crate::number::{self, LUA_PRECISION};
use crate::run::{Run, abort_of};
use crate::{Abort, sha1_hex};

/// The maximum number of results of a function, as in Lua 5.1.
const MAX_RESULTS: usize = 8000;

/// The maximum nesting of encoded or decoded data.
const MAX_NESTING: usize = 1000;

type Outcome<T = Vec<Value>> = Result<T, Failure>;

/// A function with its name.
type Entry = (&'static str, fn(&Call<'_>) -> Outcome);

const REDIS_FUNCTIONS: &[Entry] = &[("sha1hex", sha1hex), ("setresp", setresp)];

/// Creates a table of libraries, each of which is a table of functions.
pub(crate) fn create(lua: &Lua, run: &Rc<Run>) -> mlua::Result<Table> {
    let all = [
        ("bit", bit::FUNCTIONS),
        ("cjson", json::FUNCTIONS),
        ("cmsgpack", msgpack::FUNCTIONS),
        ("redis", REDIS_FUNCTIONS),
        ("struct", structs::FUNCTIONS),
    ];
    let libraries = lua.create_table()?;
    for (library_name, functions) in all {
        let library = lua.create_table()?;
        for &(name, function) in functions {
            let run = Rc::clone(run);
            let function = lua.create_function(move |lua, arguments: MultiValue| {
                let call = Call { lua, run: &run, name, arguments };
                match function(&call) {
                    Ok(results) => Ok((true, MultiValue::from_vec(results))),
                    Err(Failure::Error(message)) => {
                        Ok((false, MultiValue::from_vec(vec![Value::String(lua.create_string(message)?)])))
                    }
                    Err(Failure::Abort(abort)) => Err(run.stop(abort)),
                }
            })?;
            library.raw_set(name, function)?;
        }
        libraries.raw_set(library_name, library)?;
    }
    Ok(libraries)
}

enum Failure {
    /// An error that the script can catch.
    Error(String),
    Abort(Abort),
}

impl From<Abort> for Failure {
    fn from(abort: Abort) -> Self {
        Self::Abort(abort)
    }
}

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Self {
        Self::Abort(abort_of(error))
    }
}

fn error(message: impl Into<String>) -> Failure {
    Failure::Error(message.into())
}

/// One call of a library function. Argument positions start at 1, as in error messages.
struct Call<'a> {
    lua: &'a Lua,
    run: &'a Run,
    name: &'static str,
    arguments: MultiValue,
}

impl Call<'_> {
    /// Returns an argument, or `None` if it is missing or `nil`.
    fn get(&self, position: usize) -> Option<&Value> {
        self.arguments.get(position - 1).filter(|value| !value.is_nil())
    }

    /// Returns an argument that is a number, or a string that contains one.
    fn number(&self, position: usize) -> Outcome<f64> {
        let number = match self.get(position) {
            Some(string @ Value::String(_)) => {
                self.run.poll()?;
                self.lua.coerce_number(string.clone())?
            }
            other => other.and_then(number::of),
        };
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    fn integer_or(&self, position: usize, default: i64) -> Outcome<i64> {
        if self.get(position).is_some() { self.number(position).map(number::truncate) } else { Ok(default) }
    }

    /// Returns an argument that is a string, or a number converted to one.
    fn bytes(&self, position: usize) -> Outcome<BorrowedBytes> {
        if let Some(Value::String(string)) = self.get(position) {
            return Ok(string.as_bytes());
        }
        let number =
            self.get(position).and_then(number::of).ok_or_else(|| self.wrong_type(position, "string"))?;
        Ok(self.lua.create_string(number::format(number, LUA_PRECISION))?.as_bytes())
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Failure {
        let found = self.arguments.get(position - 1).map_or("no value", type_name);
        self.bad_argument(position, &format!("{expected} expected, got {found}"))
    }

    fn bad_argument(&self, position: usize, problem: &str) -> Failure {
        error(format!("bad argument #{position} to '{}' ({problem})", self.name))
    }

    fn string(&self, bytes: impl AsRef<[u8]>) -> Outcome<Value> {
        Ok(Value::String(self.lua.create_string(bytes)?))
    }

    /// Appends to a buffer outside the Lua heap, unless that would exceed the script's memory limit.
    fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Outcome<()> {
        self.run.check_size(buffer.len() + bytes.len())?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns the number of entries in a table and its largest key, or `None` unless all keys are positive integers.
    fn array_size(&self, table: &Table) -> Outcome<Option<(usize, usize)>> {
        let mut count = 0;
        let mut largest = 0;
        for pair in table.pairs::<Value, Value>() {
            self.run.poll()?;
            let key = pair?.0.as_usize().filter(|&key| key > 0);
            let Some(key) = key else { return Ok(None) };
            count += 1;
            largest = largest.max(key);
        }
        Ok(Some((count, largest)))
    }
}

/// Returns what `type` returns for the value.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

fn sha1hex(call: &Call<'_>) -> Outcome {
    let digest = match call.get(1) {
        _ if call.arguments.len() != 1 => return Err(error("wrong number of arguments")),
        Some(Value::String(_) | Value::Integer(_) | Value::Number(_)) => sha1_hex(&call.bytes(1)?),
        _ => sha1_hex(b""),
    };
    Ok(vec![call.string(digest)?])
}

fn setresp(call: &Call<'_>) -> Outcome {
    if call.arguments.len() != 1 {
        return Err(error("redis.setresp() requires one argument."));
    }
    call.run.version.set(match call.integer_or(1, 0) {
        Ok(2) => Version::Resp2,
        Ok(3) => Version::Resp3,
        _ => return Err(error("RESP version must be 2 or 3.")),
    });
    Ok(Vec::new())
}
