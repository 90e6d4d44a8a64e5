//! Redis' conversions between Lua values and commands or replies.
//!
//! Tables are read without metamethods, as in Redis, so no code of the script runs during a conversion.

use bytes::Bytes;
use gramme_resp::{Reply, Version};
use mlua::{IntoLua, Lua, MultiValue, Table, Value};

use crate::Abort;
use crate::number::{self, REDIS_PRECISION};
use crate::run::{Run, abort_of};

/// The maximum nesting of a reply. A table below it, such as one that contains itself, becomes an error element.
const MAX_REPLY_DEPTH: usize = 128;

/// Converts the arguments of `redis.call` to a command. The inner error is a reply for the script.
pub(crate) fn to_command(arguments: &MultiValue, run: &Run) -> Result<Result<Vec<Bytes>, Reply>, Abort> {
    let invalid = |problem: &str| Ok(Err(Reply::Error(format!("ERR {problem}"))));
    if arguments.is_empty() {
        return invalid("Please specify at least one argument for this redis lib call");
    }
    let mut words = Vec::with_capacity(arguments.len());
    let mut size = 0;
    for argument in arguments {
        let word = match (argument, number::of(argument)) {
            (Value::String(string), _) => Bytes::copy_from_slice(&string.as_bytes()),
            (_, Some(number)) => Bytes::from(number::format(number, REDIS_PRECISION)),
            _ => return invalid("Lua redis lib command arguments must be strings or integers"),
        };
        // Lua stores a repeated string once, so the size of its heap does not limit the command.
        size += word.len() + size_of::<Bytes>();
        run.check_size(size)?;
        words.push(word);
    }
    Ok(Ok(words))
}

/// Converts a command's reply to the value that the script receives in its protocol version.
pub(crate) fn to_value(lua: &Lua, run: &Run, reply: &Reply) -> mlua::Result<Value> {
    // Luau interns every string, which takes quadratic time in total if their hashes collide.
    run.poll_or_stop()?;
    let convert = |reply: &Reply| to_value(lua, run, reply);
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    match (reply, run.version.get()) {
        (Reply::Integer(integer), _) => Ok(Value::Integer(*integer)),
        (Reply::BulkString(bytes), _) => string(bytes),
        (Reply::SimpleString(text), _) => tagged(lua, "ok", *text),
        (Reply::Status(text), _) => tagged(lua, "ok", text.as_str()),
        (Reply::Error(text), _) => tagged(lua, "err", text.as_str()),
        (Reply::Double(text) | Reply::VerbatimString(text), Version::Resp2) => string(text.as_bytes()),
        (Reply::Double(text), Version::Resp3) => tagged(lua, "double", text.parse().unwrap_or(f64::NAN)),
        (Reply::VerbatimString(text), Version::Resp3) => {
            let fields = lua.create_table_from([("format", "txt"), ("string", text.as_str())])?;
            tagged(lua, "verbatim_string", fields)
        }
        (Reply::Boolean(truth), Version::Resp2) => Ok(Value::Integer(i64::from(*truth))),
        (Reply::Boolean(truth), Version::Resp3) => Ok(Value::Boolean(*truth)),
        (Reply::Set(members), Version::Resp3) => {
            let set = lua.create_table_with_capacity(0, members.len())?;
            for member in members {
                set.raw_set(convert(member)?, true)?;
            }
            tagged(lua, "set", set)
        }
        (Reply::Map(pairs), Version::Resp3) => {
            let map = lua.create_table_with_capacity(0, pairs.len())?;
            for (name, value) in pairs {
                map.raw_set(convert(name)?, convert(value)?)?;
            }
            tagged(lua, "map", map)
        }
        (Reply::Pairs(pairs), Version::Resp3) => {
            let pair =
                |(first, second): &(Reply, Reply)| array(lua, 2, [first, second].into_iter().map(convert));
            array(lua, pairs.len(), pairs.iter().map(pair))
        }
        (Reply::Map(pairs) | Reply::Pairs(pairs), Version::Resp2) => {
            array(lua, 2 * pairs.len(), pairs.iter().flat_map(|(name, value)| [name, value]).map(convert))
        }
        (Reply::Array(items) | Reply::Set(items) | Reply::Push(items), _) => {
            array(lua, items.len(), items.iter().map(convert))
        }
        (_, Version::Resp2) => Ok(Value::Boolean(false)),
        (_, Version::Resp3) => Ok(Value::Nil),
    }
}

/// Creates a table with one field, such as `{ok = "OK"}`.
fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> mlua::Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Creates an array with capacity for `length` items.
pub(crate) fn array(
    lua: &Lua,
    length: usize,
    items: impl Iterator<Item = mlua::Result<Value>>,
) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(length, 0)?;
    for (index, item) in items.enumerate() {
        table.raw_set(index + 1, item?)?;
    }
    Ok(Value::Table(table))
}

/// Converts a script's result to a reply of limited size.
///
/// A table can appear many times in a result, so a small heap can expand to an arbitrarily large reply.
pub(crate) struct ReplyBuilder<'a> {
    pub(crate) run: &'a Run,
    pub(crate) client_version: Version,
    pub(crate) remaining_bytes: usize,
}

impl ReplyBuilder<'_> {
    /// Converts the value that a script has returned. `depth` is the number of tables that contain it.
    pub(crate) fn result(&mut self, value: &Value, depth: usize) -> Result<Reply, Abort> {
        let reply = match (value, self.run.version.get()) {
            (Value::Table(table), _) => return self.table(table, depth),
            (Value::String(string), _) => Reply::bulk(string.as_bytes().to_vec()),
            (Value::Boolean(truth), Version::Resp3) => Reply::Boolean(*truth),
            (Value::Boolean(true), Version::Resp2) => Reply::Integer(1),
            _ => number::of(value).map_or(Reply::Null, |number| Reply::Integer(number::truncate(number))),
        };
        self.count(reply)
    }

    /// Converts the error that ended a script, which is a string or a table, and appends `location`.
    pub(crate) fn error(&mut self, error: &Value, location: &str) -> Result<Reply, Abort> {
        let message = match error {
            Value::String(message) => Some(format!("ERR {}", message.to_string_lossy())),
            Value::Table(table) => field(table, "err")?.as_string().map(mlua::LuaString::to_string_lossy),
            _ => None,
        };
        self.count(Reply::Error(format!("{}{location}", message.as_deref().unwrap_or("ERR unknown error"))))
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply, Abort> {
        self.run.poll()?;
        if depth == MAX_REPLY_DEPTH {
            return self.count(Reply::Error("ERR reached lua stack limit".to_owned()));
        }
        if let Some(reply) = self.scalar(table)? {
            return self.count(reply);
        }
        self.count(Reply::Null)?;
        if let Value::Table(map) = field(table, "map")? {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (name, value) = pair.map_err(abort_of)?;
                pairs.push((self.result(&name, depth + 1)?, self.result(&value, depth + 1)?));
            }
            return Ok(Reply::Map(pairs));
        }
        let mut items = Vec::new();
        if let Value::Table(set) = field(table, "set")? {
            for pair in set.pairs::<Value, Value>() {
                items.push(self.result(&pair.map_err(abort_of)?.0, depth + 1)?);
            }
            return Ok(Reply::Set(items));
        }
        loop {
            match field(table, items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(items)),
                item => items.push(self.result(&item, depth + 1)?),
            }
        }
    }

    /// Returns the reply for a table that stands for a single value, such as `{ok = "OK"}`.
    fn scalar(&self, table: &Table) -> Result<Option<Reply>, Abort> {
        if let Value::String(message) = field(table, "err")? {
            let message = message.to_string_lossy();
            return Ok(Some(Reply::Error(message.trim_end_matches(['\r', '\n']).to_owned())));
        }
        if let Value::String(status) = field(table, "ok")? {
            return Ok(Some(Reply::Status(status.to_string_lossy())));
        }
        if let Some(number) = number::of(&field(table, "double")?) {
            return Ok(Some(Reply::double(number)));
        }
        if let Value::String(digits) = field(table, "big_number")? {
            return Ok(Some(Reply::bulk(digits.as_bytes().to_vec())));
        }
        if let Value::Table(verbatim) = field(table, "verbatim_string")?
            && field(&verbatim, "format")?.is_string()
            && let Value::String(text) = field(&verbatim, "string")?
        {
            return Ok(Some(match self.client_version {
                Version::Resp2 => Reply::bulk(text.as_bytes().to_vec()),
                Version::Resp3 => Reply::VerbatimString(text.to_string_lossy()),
            }));
        }
        Ok(None)
    }

    /// Counts a reply without elements against the size limit.
    fn count(&mut self, reply: Reply) -> Result<Reply, Abort> {
        self.remaining_bytes = self.remaining_bytes.checked_sub(reply.size()).ok_or(Abort::ReplyTooLarge)?;
        Ok(reply)
    }
}

fn field(table: &Table, key: impl IntoLua) -> Result<Value, Abort> {
    table.raw_get(key).map_err(abort_of)
}
