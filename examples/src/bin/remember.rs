//! `remember DIRECTORY`: a map that survives `kill -9`. Prints what it has. Then eight threads take lines such as `colour=blue`,
//! and print each when it is on the disk.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::{collections::BTreeMap, env, io, sync::Mutex, thread};

use anyhow::Context;
use gramme_log::Log;

fn main() -> anyhow::Result<()> {
    let map = Mutex::new(BTreeMap::<String, (u64, String)>::new());
    // Of two threads that set one key, the one with the higher number wins, as in a replay.
    let keep = |number: u64, line: &str| {
        let (key, value) = line.split_once('=').unwrap_or((line, ""));
        let mut map = map.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let entry = map.entry(key.to_owned()).or_default();
        *entry = (number, value.to_owned()).max(std::mem::take(entry));
    };
    let path = env::args().nth(1).context("usage: remember DIRECTORY")?;
    let log = Log::open(path, |number, line| keep(number, &String::from_utf8_lossy(line)))?;
    println!("{:?}", map.lock().ok().context("a thread has panicked")?);
    let serve = || {
        let mut line = String::new();
        while io::stdin().read_line(&mut line)? > 0 {
            keep(log.append(line.trim_end().as_bytes())?, line.trim_end());
            print!("{}", std::mem::take(&mut line));
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(serve)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a thread has panicked")?)
    })
}
