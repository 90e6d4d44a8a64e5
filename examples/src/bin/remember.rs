//! `remember DIRECTORY`: a map that survives `kill -9`. Prints what it has. Then eight threads take lines such as `colour=blue`,
//! and print each when it is on the disk.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::{collections::BTreeMap, env, io, thread};

use anyhow::Context;
use gramme_log::Log;

fn main() -> anyhow::Result<()> {
    let path = env::args().nth(1).context("usage: remember DIRECTORY")?;
    let log = Log::open(path, |map: &mut BTreeMap<String, String>, line| {
        let line = String::from_utf8_lossy(line);
        let (key, value) = line.split_once('=').unwrap_or((&line, ""));
        map.insert(key.to_owned(), value.to_owned());
    })?;
    log.read(|map| println!("{map:?}"));
    log.compact(|map| map.iter().map(|(key, value)| format!("{key}={value}").into()).collect())?;
    let serve = || {
        let mut line = String::new();
        while io::stdin().read_line(&mut line)? > 0 {
            log.append(line.trim_end())?;
            print!("{}", std::mem::take(&mut line));
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(serve)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a thread has panicked")?)
    })
}
