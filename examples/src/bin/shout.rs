//! Questions and answers between programs that trust each other and nobody else (gramme-transport).
//!
//! `shout serve DIRECTORY` founds an authority, writes a client's certificate to DIRECTORY, and serves. `shout ask DIRECTORY ADDRESS
//! TEXT` prints the answer.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use gramme_transport::{Authority, Client, Credentials, Server};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", directory] => serve(Path::new(directory)).await,
        ["ask", directory, address, text] => {
            let client = Client::connect(address, credentials(Path::new(directory))?).await?;
            let answer = client.call((*text).to_owned(), Duration::from_secs(5)).await?;
            println!("{}", String::from_utf8_lossy(&answer));
            Ok(())
        }
        _ => bail!("usage: shout serve DIRECTORY, or shout ask DIRECTORY ADDRESS TEXT"),
    }
}

async fn serve(directory: &Path) -> anyhow::Result<()> {
    let authority = Authority::found("shout")?;
    let client = authority.issue_client("anybody")?;
    fs::write(directory.join("authority.pem"), authority.certificate())?;
    fs::write(directory.join("client.pem"), client.certificate)?;
    let private = fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(directory.join("client.key"));
    private?.write_all(client.key.as_bytes())?;
    let server = Server::bind(
        ([127, 0, 0, 1], 0).into(),
        Credentials::issued(&authority, &authority.issue_node(&[])?)?,
    )?;
    println!("{}", server.address()?);
    server.serve(|request| async move { request.body.to_ascii_uppercase() }).await;
    Ok(())
}

fn credentials(directory: &Path) -> anyhow::Result<Arc<Credentials>> {
    let read = |name| fs::read(directory.join(name));
    Ok(Arc::new(Credentials::from_pem(&read("authority.pem")?, &read("client.pem")?, &read("client.key")?)?))
}
