//! `gramme certificate`: shows, renews and issues certificates.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use gramme_config::certificates;
use gramme_config::config::{Config, load};
use gramme_config::files::{make_private, write_private};
use gramme_config::time::spoken;

use crate::cli::{CertificateArgs, CertificateWhat};
use crate::commands::get::write_out;
use crate::commands::join;

pub(crate) fn run(args: &CertificateArgs) -> anyhow::Result<()> {
    match &args.what {
        CertificateWhat::Show { config } => show(&load(config)?),
        CertificateWhat::Renew { token, config } => {
            let config = load(config)?;
            match token {
                Some(token) => join::renew(&config, token)?,
                None => certificates::renew(&config)?,
            }
            show(&config)?;
            write_out(b"a running node loads it within seconds\n")
        }
        CertificateWhat::Authority { config, finish: false } => {
            let config = load(config)?;
            certificates::replace_authority(&config)?;
            let (ca, key) = (config.ca.display(), config.ca_key.display());
            write_out(
                format!(
                    "the cluster has a new authority, and still trusts the old one\n\n\
                     1. copy {ca} to all other nodes, and {key} to those that had such a file\n\
                     2. give clients what they trust: those of HTTPS the output of `gramme ca`, native ones a new certificate\n\
                     3. run `gramme certificate renew` on every node, with `--token` where that file is missing\n\
                     4. when all nodes have their new certificates, run `gramme certificate authority --finish` on each\n"
                )
                .as_bytes(),
            )
        }
        CertificateWhat::Authority { config, finish: true } => {
            certificates::drop_old_authorities(&load(config)?)?;
            write_out(b"this node trusts only the new authority; a running node does so within seconds\n")
        }
        CertificateWhat::Client { name, ttl, dir, config } => client(&load(config)?, name, *ttl, dir),
    }
}

/// `gramme ca`: prints what HTTPS clients need.
pub(crate) fn print_authority(config: &Path) -> anyhow::Result<()> {
    let path = load(config)?.ca;
    write_out(&std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?)
}

fn show(config: &Config) -> anyhow::Result<()> {
    let credentials = certificates::read(config)?;
    let until = SystemTime::UNIX_EPOCH + Duration::from_secs(credentials.until());
    let (node, cluster) = (certificates::node(config)?, credentials.cluster());
    let is_valid = if until > SystemTime::now() { "valid until" } else { "expired on" };
    let until = humantime::format_rfc3339_seconds(until);
    write_out(format!("{node} of the cluster '{cluster}', {is_valid} {until}\n").as_bytes())
}

/// Issues a certificate for a native client.
fn client(config: &Config, name: &str, ttl: Duration, directory: &Path) -> anyhow::Result<()> {
    let authority = certificates::authority(config)?;
    let issued = authority.issue_client_for(name, ttl)?;
    make_private(directory)?;
    write_private(&directory.join("ca.pem"), authority.certificate().as_bytes())?;
    write_private(&directory.join("client.pem"), issued.certificate.as_bytes())?;
    write_private(&directory.join("client.key"), issued.key.as_bytes())?;
    let at = directory.display();
    write_out(
        format!("issued a certificate for the client {name}, valid for {}: ca.pem, client.pem and client.key in {at}\n", spoken(ttl))
            .as_bytes(),
    )
}
