//! Clients of real processes record their requests and the answers, while nodes are killed and paused, and the network
//! between them is cut. The simulator's checkers judge this history.
//!
//! Beside them runs a load of values that expire, at a steady rate. In the second half of a long run no process is killed, so
//! that memory and disk space can be watched: they must not grow any more.

mod client;
mod growth;
mod nemesis;
mod history;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::http::Http;
use super::processes::Processes;
use super::programs::Programs;
use client::{Client, path, shown};
use growth::Growth;
use history::{KEYS, Notes, judge};

const CLIENTS: usize = 8;
/// From this length on, a run has a quiet second half. In a shorter one, caches are still filling.
const LONG: Duration = Duration::from_secs(3_600);

/// The short run among the cluster tests.
pub(crate) fn short(programs: &Programs) -> anyhow::Result<()> {
    run(programs, 3, "sled", Duration::from_secs(15), 1_000, None)
}

/// Runs with this many requests a second, and saves the history if a file is given.
pub(crate) fn run(
    programs: &Programs,
    nodes: usize,
    engine: &str,
    lasts: Duration,
    rate: u32,
    keep: Option<&Path>,
) -> anyhow::Result<()> {
    let mut cluster = Processes::start_with(&programs.gramme, nodes, engine)?;
    let notes = Arc::new(Notes::default());
    let stop = Arc::new(AtomicBool::new(false));
    let pause = Duration::from_secs(1) * CLIENTS as u32 / rate.max(1);
    let all: Vec<Http> = (0..nodes).map(|at| cluster.http(at)).collect();
    let recording = (0..CLIENTS).map(|number| {
        let mut client = Client::new(number, all.clone(), Arc::clone(&notes));
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                client.act();
                std::thread::sleep(pause.mul_f64(client.rng.random_range(0.5..1.5)));
            }
        })
    });
    let mut clients: Vec<_> = recording.collect();
    clients.push(growth::load(all, pause, Arc::clone(&stop)));
    let seed = rand::random();
    println!("nemesis seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut growth = Growth::default();
    let disturbed = if lasts < LONG {
        nemesis::disturb(&mut cluster, lasts, true, &mut rng, &mut Growth::default())
    } else {
        nemesis::disturb(&mut cluster, lasts / 2, true, &mut rng, &mut Growth::default()).and_then(|first| {
            let second = nemesis::disturb(&mut cluster, lasts / 2, false, &mut rng, &mut growth)?;
            Ok(format!("{first}; then {second}"))
        })
    };
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
    }
    println!("{}", disturbed?);
    cluster.wait_until_whole()?;
    last_reads(&cluster, &notes)?;
    // The history first: it has taken long to make.
    judge(programs, &notes, keep)?;
    if lasts >= LONG {
        println!("{}", growth.judge()?);
    }
    Ok(())
}

/// After a read that repairs, reads every key from all its replicas through each node.
fn last_reads(cluster: &Processes, notes: &Notes) -> anyhow::Result<()> {
    for (pass, at) in [0, 0, 1, 2].into_iter().enumerate() {
        for key in 0..notes.key(KEYS) {
            let sent = notes.now();
            let http = cluster.http(at);
            let answer = http.send(
                "GET",
                &path(key, "r=3&sloppy=false&timeout=10000"),
                &[("accept", "multipart/mixed")],
                b"",
            )?;
            let (values, _) =
                shown(&answer).with_context(|| format!("the last read of key {key}: {answer:?}"))?;
            if pass > 0 {
                let answered = notes.now();
                let read = json!({ "client": at, "key": key, "r": 3, "values": values, "sent": sent, "answered": answered });
                notes.read(json!({ "last": read }));
            }
        }
    }
    Ok(())
}
