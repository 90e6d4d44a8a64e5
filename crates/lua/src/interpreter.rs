//! Compiles and runs scripts in a Luau state that is reused between runs.
//!
//! A script sees only the environment that `prelude.lua` builds. Every table in it is read-only, except for `KEYS` and
//! `ARGV`, which are new in each run, so a script cannot leave anything behind for the next one.
//!
//! The environment is deliberately not marked as "safe". In a safe environment, Luau would cache globals when it loads a
//! script, and would call its own built-in functions directly, bypassing both the prelude and the interrupt handler.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use gramme_resp::Reply;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::state::{GcIncParams, GcMode};
use mlua::{Function, Lua, LuaOptions, MultiValue, StdLib, Table, Value, VmState};

use crate::convert::{self, ReplyBuilder};
use crate::run::{HOST_CALL, HOST_LONG_OPERATION, HOST_POLL, OUT_OF_MEMORY, Run, abort_of};
use crate::translate::translate;
use crate::{Abort, Host, Invocation, LogLevel, MAX_SOURCE_BYTES, library, sha1_hex, shebang};

/// The total length of the scripts whose compiled functions are kept.
const MAX_CACHED_BYTES: usize = 1 << 20;

/// The heap size above which a state is discarded after use, so that an idle interpreter holds little memory.
const MAX_IDLE_BYTES: usize = 8 << 20;

/// The work of one garbage collection step, in KiB. With Luau's default of 1 KiB, a loop that creates large strings
/// would depend on full collections.
const GC_STEP_KIB: i32 = 128;

const MAX_LOG_BYTES: usize = 4096;

/// Runs Redis' Lua scripts, one at a time. It is not `Send`, so each thread needs its own.
pub struct Interpreter {
    /// `None` after a panic or an exceeded limit, which may interrupt the state at any point. The next use creates a new one.
    state: Option<State>,
}

impl Interpreter {
    /// Creates an interpreter. Fails only if Luau cannot be initialized.
    pub fn new() -> Result<Self, Abort> {
        Ok(Self { state: Some(State::new().map_err(abort_of)?) })
    }

    /// Runs a script, and returns its reply.
    ///
    /// Compile errors and Lua errors are `Ok(Reply::Error(..))` in Redis' format, and as in Redis, the caller keeps the
    /// writes that preceded them. After an `Err`, the caller must discard the writes. The interpreter remains usable.
    pub fn run(&mut self, script: Invocation<'_>, host: &mut dyn Host) -> Result<Reply, Abort> {
        self.with_state(|state| match state.compile(script.source)? {
            Ok(function) => state.execute(&function, &script, host),
            Err(error) => Ok(error),
        })
    }

    /// Compiles a script without running it, as for `SCRIPT LOAD`. Returns Redis' error reply if it is invalid.
    pub fn check(&mut self, source: &[u8]) -> Result<(), Reply> {
        match self.with_state(|state| state.compile(source)) {
            Ok(compiled) => compiled.map(drop),
            Err(abort) => Err(compile_error(&format!("the interpreter failed: {abort:?}"))),
        }
    }

    fn with_state<T>(&mut self, work: impl FnOnce(&mut State) -> Result<T, Abort>) -> Result<T, Abort> {
        let mut state = self.state.take().map_or_else(State::new, Ok).map_err(abort_of)?;
        let result = work(&mut state);
        // The host stops a script only in a call, and does so routinely to find its keys. A new state takes milliseconds.
        let is_intact = matches!(result, Ok(_) | Err(Abort::Host(_)));
        self.state = (is_intact && state.lua.used_memory() <= MAX_IDLE_BYTES).then_some(state);
        result
    }
}

impl fmt::Debug for Interpreter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Interpreter").finish_non_exhaustive()
    }
}

struct State {
    run: Rc<Run>,
    /// The globals of scripts.
    environment: Table,
    /// The function `run` of the prelude.
    entry: Function,
    /// Compiled scripts by their source.
    cache: HashMap<Vec<u8>, Function>,
    cached_bytes: usize,
    lua: Lua,
}

impl State {
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS | StdLib::DEBUG;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().step_size(GC_STEP_KIB)));
        let run = Rc::new(Run::new());
        // Without line numbers, the errors of library functions do not name a position in the prelude.
        let prelude = lua.load(include_str!("prelude.lua")).set_compiler(Compiler::new().set_debug_level(0));
        let arguments = (library::create(&lua, &run)?, Value::NULL, OUT_OF_MEMORY);
        let (environment, entry) = prelude.set_name("=library").call::<(Table, Function)>(arguments)?;
        // The prelude keeps what it needs in local variables. It is trusted, and may use Luau's fast calls.
        let globals = lua.globals();
        globals.clear()?;
        globals.set_safeenv(true);
        let polled = Rc::clone(&run);
        lua.set_interrupt(move |lua| {
            polled.poll_or_stop()?;
            polled.collect_if_due(lua);
            Ok(VmState::Continue)
        });
        Ok(Self { run, environment, entry, cache: HashMap::new(), cached_bytes: 0, lua })
    }

    /// Returns the compiled script. The inner error is the reply to an invalid script.
    fn compile(&mut self, source: &[u8]) -> Result<Result<Function, Reply>, Abort> {
        if let Some(function) = self.cache.get(source) {
            return Ok(Ok(function.clone()));
        }
        let bytecode = match to_bytecode(source) {
            Ok(bytecode) => bytecode,
            Err(error) => return Ok(Err(error)),
        };
        let chunk = self.lua.load(bytecode.as_slice()).set_mode(ChunkMode::Binary).set_name("@user_script");
        let function = chunk.set_environment(self.environment.clone()).into_function().map_err(abort_of)?;
        if self.cached_bytes + source.len() > MAX_CACHED_BYTES {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        self.cached_bytes += source.len();
        self.cache.insert(source.to_vec(), function.clone());
        Ok(Ok(function))
    }

    fn execute(
        &self,
        function: &Function,
        script: &Invocation<'_>,
        host: &mut dyn Host,
    ) -> Result<Reply, Abort> {
        let lua = &self.lua;
        let run = &*self.run;
        let host = RefCell::new(host);
        let outcome = lua.scope(|scope| {
            let host_function = scope.create_function(|lua, (method, arguments): (u8, MultiValue)| {
                call_host(lua, run, &host, script.limits.is_quick, method, &arguments)
                    .map_err(|abort| run.stop(abort))
            })?;
            run.start(host_function.clone(), script.limits);
            // Creating the arguments is cheaper without a limit, and their size is checked below.
            let heap_limit = lua.used_memory().saturating_add(script.limits.memory_bytes);
            self.set_arguments(script)?;
            if lua.used_memory() > heap_limit {
                return Ok(Err(Abort::Memory));
            }
            lua.set_memory_limit(heap_limit)?;
            run.set_heap_limit(lua, heap_limit);
            let returned =
                self.entry.call::<(bool, Value, Option<u32>)>((function, host_function, script.seed));
            lua.set_memory_limit(0)?;
            let (is_success, value, line) = returned?;
            let remaining_bytes = script.limits.reply_bytes;
            let mut builder = ReplyBuilder { run, client_version: script.version, remaining_bytes };
            Ok(match value {
                value if is_success => builder.result(&value, 0),
                Value::Error(error) => Err(abort_of(*error)),
                Value::String(message) if message == OUT_OF_MEMORY => Err(Abort::Memory),
                error => {
                    let locate =
                        |line| format!(" script: {}, on @user_script:{line}.", sha1_hex(script.source));
                    builder.error(&error, &line.map_or_else(String::new, locate))
                }
            })
        });
        match run.finish() {
            Some(abort) => Err(abort),
            None => outcome.map_err(abort_of)?,
        }
    }

    fn set_arguments(&self, script: &Invocation<'_>) -> mlua::Result<()> {
        let array = |words: &[Bytes]| {
            let strings = words.iter().map(|word| {
                // Luau interns every string, which takes quadratic time in total if their hashes collide.
                self.run.poll_or_stop()?;
                self.lua.create_string(word).map(Value::String)
            });
            convert::array(&self.lua, words.len(), strings)
        };
        self.environment.set_readonly(false);
        self.environment.raw_set("KEYS", array(script.keys)?)?;
        self.environment.raw_set("ARGV", array(script.arguments)?)?;
        self.environment.set_readonly(true);
        Ok(())
    }
}

fn to_bytecode(source: &[u8]) -> Result<Vec<u8>, Reply> {
    if source.len() > MAX_SOURCE_BYTES {
        return Err(compile_error(&format!("the script is longer than {MAX_SOURCE_BYTES} bytes")));
    }
    let syntax_error = |message: String| compile_error(&format!("user_script:{message}"));
    let (_, code) = shebang::split(source)?;
    let code = translate(code).map_err(syntax_error)?;
    Compiler::new().compile(code).map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => syntax_error(message),
        other => compile_error(&other.to_string()),
    })
}

fn compile_error(message: &str) -> Reply {
    Reply::Error(format!("ERR Error compiling script (new function): {message}"))
}

/// Calls a method of the host. The flag in the result means that the script is out of time, or that its command failed.
///
/// The host is borrowed only for each call, because converting a reply polls it, which enters this function again.
fn call_host(
    lua: &Lua,
    run: &Run,
    host: &RefCell<&mut dyn Host>,
    is_quick: bool,
    method: u8,
    arguments: &MultiValue,
) -> Result<(bool, Value), Abort> {
    match method {
        HOST_POLL => Ok((host.borrow_mut().is_out_of_time(), Value::Nil)),
        HOST_LONG_OPERATION if is_quick => Err(Abort::Timeout),
        HOST_LONG_OPERATION => Ok((false, Value::Nil)),
        HOST_CALL => {
            let reply = match convert::to_command(arguments, run)? {
                Ok(words) => host.borrow_mut().call(words)?,
                Err(error) => error,
            };
            let value = convert::to_value(lua, run, &reply).map_err(abort_of)?;
            Ok((matches!(reply, Reply::Error(_)), value))
        }
        _ => {
            let level = match arguments.front().and_then(Value::as_integer) {
                Some(1) => LogLevel::Verbose,
                Some(2) => LogLevel::Notice,
                Some(3) => LogLevel::Warning,
                _ => LogLevel::Debug,
            };
            if let Some(Value::String(message)) = arguments.back() {
                let message = message.as_bytes();
                host.borrow_mut()
                    .log(level, &String::from_utf8_lossy(&message[..message.len().min(MAX_LOG_BYTES)]));
            }
            Ok((false, Value::Nil))
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_resp::Version;

    use super::*;
    use crate::Limits;

    struct AbortingHost;

    impl Host for AbortingHost {
        fn call(&mut self, _: Vec<Bytes>) -> Result<Reply, Abort> {
            Err(Abort::Host(Reply::Null))
        }

        fn is_out_of_time(&mut self) -> bool {
            false
        }

        fn log(&mut self, _: LogLevel, _: &str) {}
    }

    #[test]
    fn state_survives_abort_by_host_but_not_lack_of_memory() {
        let mut interpreter = Interpreter::new().expect("an interpreter");
        let mut keeps_state = |source: &str, expected: Abort| {
            let limits = Limits { memory_bytes: 1 << 20, reply_bytes: 1 << 20, is_quick: false };
            let (source, version) = (source.as_bytes(), Version::Resp2);
            let script = Invocation { source, keys: &[], arguments: &[], version, limits, seed: None };
            assert_eq!(interpreter.run(script, &mut AbortingHost), Err(expected));
            interpreter.state.is_some()
        };
        assert!(keeps_state("redis.call('get', 'k')", Abort::Host(Reply::Null)));
        assert!(!keeps_state("return ('a'):rep(2e6)", Abort::Memory));
    }
}
