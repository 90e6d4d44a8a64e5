//! `remember DIRECTORY`: an in-memory map that survives `kill -9` by using a write-ahead log.
//!
//! The example first prints the recovered map. Eight threads then read lines such as `color=blue`, and print
//! each line once it is durable. Lines that arrive concurrently can be reordered.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line output")]

use std::{collections::BTreeMap, env, io, process, thread};

use anyhow::{Context, ensure};
use gramme_log::Log;

fn main() -> anyhow::Result<()> {
    let path = env::args().nth(1).context("usage: remember DIRECTORY")?;
    let log = Log::open(path, |map: &mut BTreeMap<String, String>, line| {
        map.extend(
            String::from_utf8_lossy(line).split_once('=').map(|(key, value)| (key.into(), value.into())),
        );
    })?;
    log.read(|map| println!("{map:?}"));
    log.compact(|map| map.iter().map(|(key, value)| format!("{key}={value}").into()).collect())?;
    let serve = || {
        let mut line = String::new();
        while io::stdin().read_line(&mut line)? > 0 {
            ensure!(line.contains('='), "{line:?} is not KEY=VALUE");
            log.append(line.trim_end())?;
            print!("{}", std::mem::take(&mut line));
        }
        Ok(())
    };
    let fail = |error: anyhow::Error| {
        eprintln!("Error: {error}");
        process::exit(1)
    };
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| serve().unwrap_or_else(fail));
        }
    });
    Ok(())
}
