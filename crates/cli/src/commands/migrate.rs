//! `gramme import --from` and `gramme export --to`: copy keys between Redis and the cluster.
//!
//! Both use the cluster's Redis ports, so the nodes apply their usual rules for permissions and strict keys.

use std::net::IpAddr;

use anyhow::ensure;
use gramme_admin::status::NodeState;
use gramme_config::addresses::HostPort;
use gramme_config::config::load;
use gramme_config::exit::{USAGE, exit_error};
use gramme_migrate::{Address, Migration, Options, Server, ServerChecks};

use crate::cli::{Endpoint, MigrationArgs};
use crate::commands::get::write_stdout;
use crate::endpoint::secret;
use crate::http_client::{HttpClient, record_change};

const STATUS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The direction of a copy, as seen from the cluster.
pub(crate) enum Direction {
    Import,
    Export,
}

/// Copies keys between the Redis server at `url` and the cluster.
pub(crate) fn run(
    direction: Direction,
    url: &str,
    args: &MigrationArgs,
    endpoint: &Endpoint,
) -> anyhow::Result<()> {
    let address = Address {
        password: redis_password(),
        ca_files: args.redis_cacert.iter().cloned().collect(),
        ..Address::new(url)
    };
    let databases = match (address.database(), &args.databases[..]) {
        (None, databases) => databases.to_vec(),
        (Some(database), []) => vec![database],
        (Some(_), _) => return Err(exit_error(USAGE, "name databases either in the URL or with --db")),
    };
    let cluster = cluster_address(args, endpoint)?;
    let redis = Server::connect(&address)?;
    let cluster = Server::connect(&cluster)?;
    ensure!(cluster.is_gramme(), "the cluster's Redis address belongs to another server; check --via");
    let server_checks = match (args.skip_server_checks, args.allow_writes) {
        (true, _) => ServerChecks::Skip,
        (false, true) => ServerChecks::AllowWrites,
        (false, false) => ServerChecks::All,
    };
    let options = Options { is_dry_run: args.dry_run, server_checks };
    let migration = match direction {
        Direction::Import => Migration::new(&redis, &cluster, options),
        Direction::Export => Migration::new(&cluster, &redis, options),
    };
    let result = migration.run(&databases, &mut std::io::stdout());
    let context = match migration.may_have_written() {
        true => {
            record_change();
            "each key was copied completely or not at all, and you can repeat this command; the copy stopped"
        }
        false => "nothing was changed",
    };
    let summary = anyhow::Context::context(result, context)?;
    write_stdout(summary.to_string().as_bytes())?;
    summary.check()
}

/// Returns the Redis URLs of the cluster's reachable nodes, with the credentials of the other commands.
fn cluster_address(args: &MigrationArgs, endpoint: &Endpoint) -> anyhow::Result<Address> {
    let mut urls = args.via.clone();
    let password = secret()?;
    if urls.is_empty() {
        urls = advertised_urls(&HttpClient::new(endpoint, STATUS_TIMEOUT)?)?;
        // Without TLS, any process could be listening at an advertised address, especially a loopback address.
        if password.is_some() && !urls.iter().all(|url| url.starts_with("rediss://")) {
            let message = format!(
                "not all Redis ports of the cluster use TLS, so the secret was not sent. If this machine reaches the \
                 nodes safely at these addresses, repeat the command with --via {}",
                urls.join(" --via ")
            );
            return Err(exit_error(USAGE, message));
        }
    }
    ensure!(
        !urls.is_empty(),
        "no node has a Redis port at a known address; set `redis_addr` in gramme.toml and restart the nodes, or add --via"
    );
    let cluster_ca = endpoint.config.as_deref().map(load).transpose()?.map(|config| config.ca_file);
    // The cluster's CA cannot verify the certificate in `tls_cert_file`.
    let uses_node_certificate = cluster_ca.is_some();
    let ca_files = cluster_ca.into_iter().chain(endpoint.cacert.clone()).collect();
    Ok(Address { urls, password, ca_files, uses_node_certificate })
}

/// Returns the Redis URLs of the reachable nodes, including those that are not members yet.
fn advertised_urls(client: &HttpClient) -> anyhow::Result<Vec<String>> {
    let status = client.status()?;
    let mut urls = Vec::new();
    let members = status.nodes.iter().map(|node| (&node.id, node.state, &node.redis));
    let unassigned = status.unassigned_nodes.iter().map(|node| (&node.id, node.state, &node.redis));
    for (id, _, url) in members.chain(unassigned).filter(|(_, state, _)| *state == NodeState::Alive) {
        let Some((scheme, address)) = url.as_ref().and_then(|url| url.split_once("://")) else {
            continue;
        };
        let Some(mut address) = HostPort::parse(address) else { continue };
        // A node that listens on all interfaces may not know its host. Only that of the contacted node is known here.
        if address.has_ip(IpAddr::is_unspecified) {
            match client.last_address().and_then(HostPort::parse) {
                Some(contacted) if *id == status.node => address.host = contacted.host,
                _ => continue,
            }
        }
        urls.push(format!("{scheme}://{address}"));
    }
    Ok(urls)
}

/// Returns the password of the Redis server. It may start or end with spaces, but not with the remains of a text file.
fn redis_password() -> Option<String> {
    let value = std::env::var("GRAMME_REDIS_PASSWORD").ok()?;
    let password = value.trim_matches(['\u{feff}', '\r', '\n']);
    (!password.is_empty()).then(|| password.to_owned())
}
