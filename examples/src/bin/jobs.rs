//! `jobs NAME MAX_ADDRESS_BYTES [OTHER...]` is a worker that finds the others, and has each line that it reads done by one of them. All need
//! the same file: `(umask 077; head -c 32 /dev/urandom > secret)`. A job whose answer is lost is done again.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::{env, fs, io, time::Duration};

use anyhow::{Context, bail};
use gramme_gossip::GossipHandle;
use gramme_transport::{Credentials, Pool, Server};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [name, address, others @ ..] = &arguments[..] else { bail!("usage: jobs NAME ADDRESS [OTHER...]") };
    let secret =
        fs::read("secret").context("the file secret")?[..].try_into().context("a secret has 32 bytes")?;
    let (gossip, credentials) =
        (GossipHandle::start(name, address, others, secret).await?, Credentials::from_secret(secret)?);
    let server = Server::bind((gossip.address().ip(), 0).into(), credentials.clone())?;
    gossip.set_metadata(server.address()?)?;
    tokio::spawn(server.serve(|job| async move { Ok(job.body.to_ascii_uppercase()) }));
    println!("{name} is at {}", gossip.address());
    let pool = Pool::new(credentials);
    'jobs: for job in io::stdin().lines() {
        let job = job?;
        for worker in gossip.live_peers() {
            // A worker that has just died still seems to be alive.
            match pool.call(worker.metadata, job.clone(), Duration::from_secs(2)).await {
                Err(error) => eprintln!("{}: {error}", worker.name),
                Ok(response) => {
                    println!("{} says {}", worker.name, response.escape_ascii());
                    continue 'jobs;
                }
            }
        }
        println!("nobody has answered {job}");
    }
    Ok(())
}
