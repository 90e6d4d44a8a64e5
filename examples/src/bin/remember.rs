//! A small database in memory that survives `kill -9` (gramme-log).
//!
//! `remember DIRECTORY` reads lines such as `colour=blue` and `colour`. It prints `colour=blue` when that is on the disk, and as the
//! answer to `colour`.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::collections::BTreeMap;
use std::io::{BufRead, Write};

use anyhow::Context;
use gramme_log::Log;

fn main() -> anyhow::Result<()> {
    let path = std::env::args().nth(1).context("usage: remember DIRECTORY")?;
    let mut values = BTreeMap::new();
    let log = Log::open(path, |_, record| keep(&mut values, &String::from_utf8_lossy(record)))?;
    let mut out = std::io::stdout();
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        if line.contains('=') {
            log.append(line.as_bytes())?;
            keep(&mut values, &line);
            writeln!(out, "{line}")?;
        } else {
            writeln!(out, "{line}={}", values.get(&line).map_or("", String::as_str))?;
        }
        out.flush()?;
    }
    Ok(())
}

fn keep(values: &mut BTreeMap<String, String>, line: &str) {
    if let Some((key, value)) = line.split_once('=') {
        values.insert(key.to_owned(), value.to_owned());
    }
}
