//! `jobs` makes credentials in this directory. `jobs NAME ADDRESS [OTHER...]` is a worker that finds the others, and has each
//! line that it reads done by one of them.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::{env, fs, io, sync::Arc, time::Duration};

use gramme_gossip::Member;
use gramme_transport::{Authority, Client, Credentials, Server};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The files hold secrets.
    rustix::process::umask(rustix::fs::Mode::from(0o077));
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [name, address, others @ ..] = &arguments[..] else {
        anyhow::ensure!(arguments.is_empty(), "usage: jobs [NAME ADDRESS [OTHER...]]");
        let authority = Authority::found("jobs")?;
        let worker = authority.issue_node(&[])?;
        let all = (authority.certificate(), worker.certificate, worker.key, rand::random::<[u8; 32]>());
        return Ok(fs::write("jobs.json", serde_json::to_vec(&all)?)?);
    };
    let (ca, certificate, key, secret): (String, String, String, _) =
        serde_json::from_slice(&fs::read("jobs.json")?)?;
    let credentials = Arc::new(Credentials::from_pem(ca.as_bytes(), certificate.as_bytes(), key.as_bytes())?);
    let me = Member::start(name, address, others, secret).await?;
    let server = Server::bind((me.address().ip(), 0).into(), Arc::clone(&credentials))?;
    me.set_details(server.address()?.to_string())?;
    tokio::spawn(server.serve(|job| async move { job.body.to_ascii_uppercase() }));
    println!("{name} is at {}", me.address());
    'jobs: for job in io::stdin().lines() {
        let job = job?;
        for worker in me.others() {
            // A worker that has just died still seems to be alive.
            let Ok(client) = Client::connect(&worker, Arc::clone(&credentials)).await else { continue };
            if let Ok(answer) = client.call(job.clone(), Duration::from_secs(5)).await {
                println!("{worker} says {}", answer.escape_ascii());
                continue 'jobs;
            }
        }
        println!("nobody has done {job}");
    }
    Ok(())
}
