//! `jobs NAME ADDRESS [OTHER...]`: a worker that discovers its peers by gossip and sends each input line to
//! one as a job.
//!
//! All workers need the same secret file: `(umask 077; head -c 32 /dev/urandom > secret)`. A job whose
//! response is lost runs again.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line output")]

use std::{env, fs, io, time::Duration};

use anyhow::{Context, bail};
use gramme_gossip::GossipHandle;
use gramme_transport::{Credentials, Pool, Server};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [name, address, others @ ..] = &arguments[..] else { bail!("usage: jobs NAME ADDRESS [OTHER...]") };
    let secret = fs::read("secret").context("cannot read the file `secret`")?[..]
        .try_into()
        .context("the secret must be 32 bytes long")?;
    let gossip = GossipHandle::start(name, address, others, secret).await?;
    let credentials = Credentials::from_secret(secret)?;
    let server = Server::bind((gossip.address().ip(), 0).into(), credentials.clone())?;
    gossip.set_metadata(server.address()?)?;
    tokio::spawn(server.serve(|job| async move { Ok(job.body.to_ascii_uppercase()) }));
    println!("{name} is at {}", gossip.address());
    let pool = Pool::new(credentials);
    'jobs: for job in io::stdin().lines() {
        let job = job?;
        for worker in gossip.live_peers() {
            // A worker that has just crashed is still listed as alive.
            match pool.call(worker.metadata, job.clone(), Duration::from_secs(2)).await {
                Err(error) => eprintln!("{}: {error}", worker.name),
                Ok(response) => {
                    println!("{} says {}", worker.name, response.escape_ascii());
                    continue 'jobs;
                }
            }
        }
        println!("no worker responded to {job}");
    }
    Ok(())
}
