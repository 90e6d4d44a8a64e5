//! `gramme certificate`: shows, renews and issues certificates.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use gramme_api::Access;
use gramme_config::certificates;
use gramme_config::config::{Config, load};
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::files::{create_private_dir, write_private};
use gramme_config::ring_file::load_supported;
use gramme_config::time::format_duration;
use gramme_transport::{Credentials, Role};

use crate::cli::{CertificateArgs, CertificateCommand};
use crate::commands::get::write_stdout;
use crate::commands::join;
use crate::http_client::record_change;

pub(crate) fn run(args: &CertificateArgs) -> anyhow::Result<()> {
    match &args.command {
        CertificateCommand::Show { client: None, config } => show(&load(config)?),
        CertificateCommand::Show { client: Some(directory), .. } => show_client(directory),
        CertificateCommand::ShowCa { config } => print_ca(config),
        CertificateCommand::Renew { token, config } => {
            let config = load_supported(config)?;
            match token {
                Some(token) => join::renew(&config, token)?,
                None => certificates::renew(&config)?,
            }
            record_change();
            show(&config)?;
            write_stdout(b"a running node loads the new certificate within seconds\n")
        }
        CertificateCommand::RotateCa { config, finish: false } => {
            let config = load_supported(config)?;
            certificates::rotate_ca(&config)?;
            record_change();
            let ca = config.ca_file.display();
            let key = config.ca_key_file.display();
            write_stdout(
                format!(
                    "created a new CA; the old CA is still trusted\n\n1. copy {ca} to all other nodes, \
                     and {key} to the nodes that had the old CA key\n2. give HTTPS clients the output \
                     of `gramme certificate show-ca`, and issue new certificates to native clients. A \
                     client that you forget fails only when it next reconnects\n3. \
                     run `gramme certificate renew` on every node, with `--token` on nodes without the \
                     CA key\n4. when all nodes have new certificates, run `gramme certificate \
                     rotate-ca --finish` on each\n"
                )
                .as_bytes(),
            )
        }
        CertificateCommand::RotateCa { config, finish: true } => {
            certificates::drop_old_cas(&load_supported(config)?)?;
            record_change();
            write_stdout(
                b"this node now trusts only the new CA; a running node applies the change within seconds\n",
            )
        }
        CertificateCommand::IssueClient { name, role, buckets, ttl, dir, config } => {
            let access = Access {
                role: role.parse::<gramme_api::Role>().map_err(anyhow::Error::msg)?,
                buckets: buckets.clone(),
            };
            access
                .validate()
                .map_err(|reason| exit_error(USAGE, format!("{reason}; no certificate was issued")))?;
            issue_client(&load_supported(config)?, name, &access, *ttl, dir)
        }
    }
}

fn print_ca(config: &Path) -> anyhow::Result<()> {
    let path = load(config)?.ca_file;
    write_stdout(certificates::read_file(&path)?.as_bytes())
}

/// Describes the cluster and the expiry time of a certificate.
fn validity(credentials: &Credentials) -> String {
    let not_after = SystemTime::UNIX_EPOCH + Duration::from_secs(credentials.not_after());
    let is_valid = if not_after > SystemTime::now() { "valid until" } else { "expired on" };
    format!(
        "in cluster '{}', {is_valid} {}",
        credentials.cluster(),
        humantime::format_rfc3339_seconds(not_after)
    )
}

fn show(config: &Config) -> anyhow::Result<()> {
    let node = certificates::node_id(config)?;
    let credentials = certificates::read(config)?;
    write_stdout(format!("{node} {}\n", validity(&credentials)).as_bytes())?;
    let Some(seconds) = certificates::tls_not_after(config) else { return Ok(()) };
    let expiry = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
    let path = config.tls_cert_file.display();
    write_stdout(format!("HTTP and Redis clients receive {path} instead, with expiry {expiry}\n").as_bytes())
}

fn show_client(directory: &Path) -> anyhow::Result<()> {
    let read = |name: &str| certificates::read_file(&directory.join(name)).map(String::into_bytes);
    let credentials = Credentials::from_pem(&read("ca.pem")?, &read("client.pem")?, &read("client.key")?)?;
    let Role::Client(name) = credentials.role() else {
        bail!("client.pem in {} is a node certificate, not a client certificate", directory.display())
    };
    let access = match Access::from_attribute(credentials.attribute()) {
        Some(access) => access.to_string(),
        None => "no valid role, so all requests are denied".to_owned(),
    };
    write_stdout(format!("client {name} ({access}) {}\n", validity(&credentials)).as_bytes())
}

fn issue_client(
    config: &Config,
    name: &str,
    access: &Access,
    ttl: Duration,
    directory: &Path,
) -> anyhow::Result<()> {
    let ca = certificates::load_ca(config)?;
    let issued = ca.issue_client_with(name, ttl, &access.to_attribute())?;
    create_private_dir(directory)
        .and_then(|()| write_private(&directory.join("ca.pem"), ca.certificate().as_bytes()))
        .context(
            "--dir must be a directory that this user can write to, such as one next to the node's files",
        )?;
    write_private(&directory.join("client.pem"), issued.certificate.as_bytes())?;
    write_private(&directory.join("client.key"), issued.key.as_bytes())?;
    let at = directory.display();
    write_stdout(
        format!("issued a certificate for client {name} ({access}), valid for {}: ca.pem, client.pem and client.key in {at}\n", format_duration(ttl))
            .as_bytes(),
    )
}
