#![forbid(unsafe_code)]
//! Runs scripts against a fake host: compatibility with Redis, isolation between scripts, and limits.

use bytes::Bytes;
use gramme_lua::{Abort, Host, Interpreter, Invocation, Limits, LogLevel, MAX_SOURCE_BYTES, flags, sha1_hex};
use gramme_resp::{Reply, Version};

const LIMITS: Limits = Limits { memory_bytes: 16 << 20, reply_bytes: 1 << 20, is_quick: false };

/// Replies like a Redis server after `HSET hash a 1`, `SADD set m` and `SET text a`.
/// `EXPIRE` and `KEYS` make it run out of time.
#[derive(Default)]
struct FakeHost {
    is_out_of_time: bool,
    commands: usize,
    logged: Vec<(LogLevel, String)>,
}

impl Host for FakeHost {
    fn call(&mut self, words: Vec<Bytes>) -> Result<Reply, Abort> {
        self.commands += 1;
        Ok(match &words[0][..] {
            b"ping" => Reply::SimpleString("PONG"),
            b"echo" => Reply::BulkString(words[1].clone()),
            b"get" => Reply::Null,
            b"hgetall" => Reply::Map(vec![(Reply::bulk("a"), Reply::bulk("1"))]),
            b"smembers" => Reply::Set(vec![Reply::bulk("m")]),
            b"incr" => Reply::Error("ERR value is not an integer or out of range".to_owned()),
            b"expire" => {
                self.is_out_of_time = true;
                Reply::Integer(1)
            }
            b"keys" => {
                self.is_out_of_time = true;
                Reply::Array(many_words().into_iter().map(Reply::BulkString).collect())
            }
            _ => return Err(Abort::Host(Reply::Null)),
        })
    }

    fn is_out_of_time(&mut self) -> bool {
        self.is_out_of_time
    }

    fn log(&mut self, level: LogLevel, message: &str) {
        self.logged.push((level, message.to_owned()));
    }
}

/// Returns distinct strings that together exceed the memory limit.
fn many_words() -> Vec<Bytes> {
    (0..200_000).map(|index| Bytes::from(format!("{index:0100}"))).collect()
}

struct Server {
    interpreter: Interpreter,
    host: FakeHost,
    version: Version,
    limits: Limits,
}

impl Server {
    fn run(&mut self, source: &str) -> Result<Reply, Abort> {
        self.host = FakeHost::default();
        let keys = [Bytes::from("k")];
        let arguments = [Bytes::from("a"), Bytes::from("10")];
        let source = source.as_bytes();
        let version = self.version;
        let script = Invocation {
            source,
            keys: &keys,
            arguments: &arguments,
            version,
            limits: self.limits,
            seed: None,
        };
        self.interpreter.run(script, &mut self.host)
    }

    #[track_caller]
    fn assert_error(&mut self, source: &str, expected: &str) {
        let reply = self.run(source);
        assert!(
            matches!(&reply, Ok(Reply::Error(error)) if error.contains(expected)),
            "{source:.200}: {reply:?}"
        );
    }

    /// Asserts that a script is stopped, and that the next one runs normally.
    #[track_caller]
    fn assert_abort(&mut self, source: &str, expected: Abort) {
        assert_eq!(self.run(source), Err(expected), "{source:.200}");
        assert_eq!(self.run("return redis.call('echo', ARGV[1])"), Ok(Reply::bulk("a")));
    }
}

/// Runs a test on a thread with the stack size that the interpreter requires.
fn with_server(test: fn(&mut Server)) {
    let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(move || {
        let interpreter = Interpreter::new().expect("create an interpreter");
        test(&mut Server { interpreter, host: FakeHost::default(), version: Version::Resp2, limits: LIMITS });
    });
    thread.expect("spawn a thread").join().expect("the test passes");
}

#[test]
fn replies_match_redis() {
    with_server(|server| {
        let mut lines =
            include_str!("replies.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("# "));
        let mut mismatches = Vec::new();
        while let (Some(line), Some(expected)) = (lines.next(), lines.next()) {
            let resp3_source = line.strip_prefix("3 ");
            server.version = if resp3_source.is_some() { Version::Resp3 } else { Version::Resp2 };
            let source = resp3_source.unwrap_or(line).replace('¶', "\n");
            let mut encoded = Vec::new();
            let reply = server.run(&source).unwrap_or_else(|abort| Reply::Error(format!("{abort:?}")));
            reply.encode(server.version, &mut encoded);
            let actual = String::from_utf8_lossy(&encoded).replace("\r\n", "|").replace('\n', "¶");
            let actual = format!("=> {}", actual.replace(&sha1_hex(source.as_bytes()), "SHA"));
            if actual != expected {
                mismatches.push(format!("{line}\n  expected {expected}\n  got      {actual}"));
            }
        }
        assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    });
}

#[test]
fn check_compiles_without_running() {
    with_server(|server| {
        assert_eq!(server.interpreter.check(b"#!lua\nwhile true do end"), Ok(()));
        for source in ["return +", "break", "\x1bLua", "\x06\x03\x01", "#!lua x\n"] {
            let error = server.interpreter.check(source.as_bytes()).expect_err(source);
            assert_eq!(server.run(source), Ok(error));
        }
    });
}

#[test]
fn flags_are_read_from_the_first_line() {
    assert_eq!(flags(b"#!lua flags=allow-oom,no-writes\n").map(|flags| flags.no_writes), Ok(true));
    assert_eq!(flags(b"return 1").map(|flags| flags.no_writes), Ok(false));
}

#[test]
fn log_messages_are_joined_and_truncated() {
    with_server(|server| {
        let source = "server.log(redis.LOG_WARNING, 'a', 1 / 4) redis.log(redis.LOG_DEBUG, ('b'):rep(1e6))";
        assert_eq!(server.run(source), Ok(Reply::Null));
        assert_eq!(
            server.host.logged,
            [(LogLevel::Warning, "a 0.25".to_owned()), (LogLevel::Debug, "b".repeat(4096))]
        );
    });
}

#[test]
fn dangerous_functions_are_missing() {
    with_server(|server| {
        let globals = "load loadstring loadfile dofile require getfenv setfenv newproxy print debug io coroutine buffer";
        for name in globals.split(' ') {
            server.assert_error(&format!("return {name}"), "nonexistent global variable");
        }
        let fields =
            "return os.time or string.dump or ('').pack or table.move or table.create or table.freeze";
        assert_eq!(server.run(fields), Ok(Reply::Null));
    });
}

#[test]
fn scripts_leave_nothing_behind() {
    with_server(|server| {
        let libraries =
            "_G getmetatable(_G) getmetatable('') string table math os redis cjson cmsgpack struct bit";
        for table in libraries.split(' ') {
            for change in ["T.x = 1", "rawset(T, 'x', 1)", "setmetatable(T, {})", "table.insert(T, 1)"] {
                server.assert_error(&change.replace('T', table), "readonly table");
            }
        }
        server.assert_error("KEYS = {}", "readonly table");
        let source = "local old = {KEYS.x or #ARGV, cjson.encode(1 / 3), false}
                      KEYS.x = 0 ARGV[3] = 0 cjson.encode_number_precision(1) return old";
        let expected = Reply::Array(vec![Reply::Integer(2), Reply::bulk("0.33333333333333"), Reply::Null]);
        for _ in 0..2 {
            assert_eq!(server.run(source), Ok(expected.clone()));
            assert_eq!(server.run("redis.setresp(3)"), Ok(Reply::Null));
        }
    });
}

#[test]
fn a_seed_affects_only_its_own_script() {
    with_server(|server| {
        let seeded = "math.randomseed(7) return math.random(2 ^ 52)";
        let first = server.run(seeded);
        let first_later = server.run("return math.random(2 ^ 52)");
        assert!(matches!(first, Ok(Reply::Integer(_))), "{first:?}");
        assert_eq!(server.run(seeded), first);
        assert_ne!(server.run("return math.random(2 ^ 52)"), first_later);
    });
}

#[test]
fn random_accepts_large_bounds() {
    with_server(|server| {
        assert_eq!(server.run("return math.random(1e10, 1e10)"), Ok(Reply::Integer(10_000_000_000)));
        assert_eq!(
            server.run("local x = math.random(1e10) return x >= 1 and x <= 1e10"),
            Ok(Reply::Integer(1))
        );
        server.assert_error("math.random(1e10, 1)", "interval is empty");
    });
}

#[test]
fn long_computations_are_stopped() {
    with_server(|server| {
        let setup = "local function spin() while true do end end
                     local long, other, many, tree = ('1'):rep(2e6) .. 1, ('1'):rep(2e6) .. 2, {}, {}
                     for i = 1, 2e4 do many[i] = i % 2 == 0 and long or other end
                     local sparse = {unpack(many)} for i = 1, #many do sparse[i] = nil end
                     for i = 1, 2e4 do tree[i] = sparse end
                     local x = redis.call('expire')";
        let scripts = [
            "spin()",
            "while true do pcall(spin) end",
            "local function f() xpcall(f, f) xpcall(f, f) end f()",
            "local function f() pcall(f) spin() end f()",
            "xpcall(error, spin) spin()",
            "error(setmetatable({}, {__index = spin}).x)",
            "table.sort({1, 2, 3}, spin)",
            "table.sort(many)",
            "string.gsub('a', 'a', spin)",
            "string.find(('a'):rep(200), ('a*'):rep(30) .. 'b')",
            "bit.band(unpack(many))",
            "cjson.encode(tree)",
            &"x = long + other ".repeat(5000),
        ];
        for script in scripts {
            server.assert_abort(&format!("{setup} {script}"), Abort::Timeout);
        }
        server.assert_error("(('a'):rep(1e6)):find(('a'):rep(5e5) .. 'b', 1, true)", "pattern is too long");
        server.assert_error("(('a'):rep(1e6)):match('[' .. ('b'):rep(1e5) .. 'a]*')", "pattern is too long");
    });
}

#[test]
fn conversions_to_lua_are_stopped() {
    // A conversion that did not poll the host would continue until it reached the memory limit.
    with_server(|server| {
        server.assert_abort("redis.call('keys')", Abort::Timeout);
        let arguments = many_words();
        let version = server.version;
        let script = Invocation {
            source: b"return 1",
            keys: &[],
            arguments: &arguments,
            version,
            limits: LIMITS,
            seed: None,
        };
        server.host.is_out_of_time = true;
        assert_eq!(server.interpreter.run(script, &mut server.host), Err(Abort::Timeout));
    });
}

#[test]
fn quick_runs_do_not_start_long_searches() {
    with_server(|server| {
        for search in
            ["('a'):rep(1e5), '[' .. ('a'):rep(100) .. ']'", "('a'):rep(1e6), ('a'):rep(200), 1, true"]
        {
            let source = format!("return (select(2, pcall(string.find, {search})))");
            server.limits.is_quick = false;
            assert_eq!(server.run(&source), Ok(Reply::Integer(1)));
            server.limits.is_quick = true;
            server.assert_abort(&source, Abort::Timeout);
        }
        assert_eq!(server.run("return (('a'):rep(1e5):find('[ab]'))"), Ok(Reply::Integer(1)));
    });
}

#[test]
fn abort_by_host_leaves_nothing_for_next_script() {
    with_server(|server| {
        let settings = "redis.setresp(3) cjson.encode_number_precision(2) math.randomseed(7)";
        let probe = "return {redis.call('hgetall')[1], cjson.encode(1.234), math.random(1e9)}";
        let seeded = server.run("math.randomseed(7) return math.random(1e9)").expect("a number");
        for stop in [
            "redis.call('stop')",
            "table.sort({2, 1}, function() redis.call('stop') end)",
            "xpcall(error, function() redis.call('stop') end)",
            "local function deep(n) if n > 0 then pcall(deep, n - 1) end redis.call('stop') end deep(100)",
        ] {
            // A leak of stack slots or call depth would show only after many runs.
            for _ in 0..500 {
                assert_eq!(
                    server.run(&format!("{settings} {stop}")),
                    Err(Abort::Host(Reply::Null)),
                    "{stop}"
                );
            }
            let Ok(Reply::Array(found)) = server.run(probe) else {
                panic!("the next script fails after {stop}")
            };
            assert_eq!(found[..2], [Reply::bulk("a"), Reply::bulk("1.234")], "{stop}");
            assert_ne!(found[2], seeded, "{stop}");
        }
    });
}

#[test]
fn abort_by_the_host_cannot_be_caught() {
    with_server(|server| {
        for call in [
            "redis.pcall('stop')",
            "pcall(redis.call, 'stop')",
            "xpcall(function() redis.call('stop') end, type)",
        ] {
            assert_eq!(server.run(&format!("{call} redis.call('ping')")), Err(Abort::Host(Reply::Null)));
            assert_eq!(server.host.commands, 1);
        }
    });
}

#[test]
fn memory_bombs_are_stopped() {
    with_server(|server| {
        let setup = "local long, many = ('a'):rep(1e6), {} for i = 1, 1000 do many[i] = long end";
        let bombs = [
            "while true do long = long .. long end",
            "for i = 1, 1e9 do many[i] = long .. i end",
            "long:rep(1000)",
            "table.concat(many)",
            "long:gsub('a', long)",
            "redis.pcall('echo', unpack(many))",
            "cmsgpack.pack(many)",
            "struct.pack(('s'):rep(1000), unpack(many))",
        ];
        for bomb in bombs {
            server.assert_abort(&format!("{setup} {bomb}"), Abort::Memory);
            server.assert_abort(&format!("{setup} pcall(function() {bomb} end)"), Abort::Memory);
            server.assert_abort(&format!("{setup} xpcall(function() {bomb} end, type)"), Abort::Memory);
        }
        server.assert_abort(&format!("{setup} cjson.encode(many)"), Abort::Memory);
    });
}

#[test]
fn garbage_does_not_count_as_a_memory_bomb() {
    with_server(|server| {
        let source = "local s, part = '', ('a'):rep(100) for i = 1, 2000 do s = s .. part end return #s";
        assert_eq!(server.run(source), Ok(Reply::Integer(200_000)));
        let edits = "local s = ('a'):rep(3e6) for i = 1, 30 do s = s:sub(1, i - 1) .. 'b' .. s:sub(i + 1) end return #s";
        assert_eq!(server.run(edits), Ok(Reply::Integer(3_000_000)));
    });
}

#[test]
fn replies_are_limited() {
    with_server(|server| {
        server.assert_abort("local t = {} for i = 1, 60 do t = {t, t} end return t", Abort::ReplyTooLarge);
        server.assert_abort("local t = {} t.map = {[t] = t} return t", Abort::ReplyTooLarge);
        server.assert_abort("error(('a'):rep(2e6))", Abort::ReplyTooLarge);
        let mut reply = server.run("local t = {} t[1] = t return t").expect("a reply");
        while let Reply::Array(mut items) = reply {
            reply = items.remove(0);
        }
        assert_eq!(reply, Reply::Error("ERR reached lua stack limit".to_owned()));
    });
}

#[test]
fn deep_recursion_is_an_error() {
    with_server(|server| {
        // The message varies if the host is polled exactly at the limit.
        server.assert_error("local function f() return 1 + f() end f()", "ERR ");
        server.assert_error("local function f() string.gsub('a', 'a', f) end f()", "stack overflow");
        server.assert_error("cmsgpack.unpack(('\\145'):rep(1e5))", "nested data structures");
        server.assert_error(
            "cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))",
            "nested data structures",
        );
        server.assert_error(
            "cjson.encode_max_depth(1e9) local t = {} t.t = t cjson.encode(t)",
            "excessive nesting",
        );
    });
}

#[test]
fn compile_time_is_limited() {
    with_server(|server| {
        let sum = "+x".repeat(400);
        let sources = [
            format!("return {}", "(".repeat(50_000)),
            format!("return {}", "{".repeat(50_000)),
            "do ".repeat(30_000),
            format!("return x{}", ".x".repeat(50_000)),
            format!("return {}x{}", "(".repeat(100), format!("{sum})").repeat(100)),
            format!("if x then {} end", "elseif x then ".repeat(5000)),
        ];
        for source in sources {
            server.assert_error(&source, "too many syntax levels");
        }
        server.assert_error(&" ".repeat(MAX_SOURCE_BYTES + 1), "the script is longer than");
        let tallest =
            format!("local x = #KEYS return {}x{}{}", "(".repeat(90), " or x".repeat(400), ")".repeat(90));
        assert_eq!(server.run(&tallest), Ok(Reply::Integer(1)));
    });
}
