//! A node's certificate: reads it, renews it before it expires, and reloads it when its file has changed.
//!
//! Expired certificates have stopped whole clusters. So a node that has the authority's key renews its own certificate when
//! a third of its lifetime is left. It also checks this at every start, in case it was down for long.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail};
use gramme_ring::NodeId;
use gramme_transport::{CertificateAuthority, Credentials, Role, TlsServer};

use crate::config::Config;
use crate::files::{ensure_private, write_private};
use crate::time::unix_time;

/// A certificate is renewed this many seconds before it expires: a third of a year.
const RENEW_BEFORE_EXPIRY_SECS: u64 = 122 * 86_400;
/// How often a node checks whether the file has changed.
pub const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a node checks whether its certificate is due for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3_600);

/// Reads a PEM file. The error names the path.
pub fn read_file(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The node's credentials as they are on its disk.
pub fn read(config: &Config) -> anyhow::Result<Credentials> {
    ensure_private(&config.key_file)?;
    if config.ca_key_file.exists() {
        ensure_private(&config.ca_key_file)?;
    }
    let (ca, cert, key) =
        (read_file(&config.ca_file)?, read_file(&config.cert_file)?, read_file(&config.key_file)?);
    Ok(Credentials::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes())?)
}

/// Encrypts HTTP, by default with the node's own certificate.
pub fn https_server(config: &Config) -> anyhow::Result<TlsServer> {
    let (chain, key) = https_files(config)?;
    Ok(TlsServer::from_pem(chain.as_bytes(), key.as_bytes())?)
}

/// Reloads the certificate for HTTPS.
pub fn reload_https(config: &Config, server: &TlsServer) -> anyhow::Result<()> {
    let (chain, key) = https_files(config)?;
    Ok(server.replace(chain.as_bytes(), key.as_bytes())?)
}

fn https_files(config: &Config) -> anyhow::Result<(String, String)> {
    ensure_private(&config.tls_key_file)?;
    Ok((read_file(&config.tls_cert_file)?, read_file(&config.tls_key_file)?))
}

/// When the node's certificate expires, in seconds since 1970.
pub fn not_after(config: &Config) -> anyhow::Result<u64> {
    Ok(read(config)?.not_after())
}

/// The node that the certificate belongs to.
pub fn node_id(config: &Config) -> anyhow::Result<NodeId> {
    match *read(config)?.role() {
        Role::Node(node_id) => Ok(node_id),
        Role::Client(_) => bail!("{} is a client's certificate, not a node's", config.cert_file.display()),
    }
}

/// The cluster's authority. Fails if this node does not have its key.
pub fn load_ca(config: &Config) -> anyhow::Result<CertificateAuthority> {
    let key = read_file(&config.ca_key_file)
        .context("the key of the cluster's authority is needed, and another node has it (docs/production-guide.md, What to guard); if it is lost, `gramme certificate rotate-ca` makes another authority")?;
    Ok(CertificateAuthority::load(read(config)?.cluster(), read_file(&config.ca_file)?, key)?)
}

/// The hosts that a node's certificate names, so that HTTPS clients can check it: those in its addresses, and its own machine.
pub fn hosts(addresses: &[String]) -> Vec<String> {
    let advertised = addresses.iter().filter_map(|address| address.rsplit_once(':'));
    let advertised = advertised.map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let mut hosts: Vec<String> =
        advertised.chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned)).collect();
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// The hosts under which clients may reach this node.
pub fn own_hosts(config: &Config) -> Vec<String> {
    // Without an address in its settings, other nodes know the one in the ring.
    let mut hosts = hosts(&config.addresses().unwrap_or_default());
    hosts.extend(config.http_allowed_hosts.iter().cloned());
    hosts
}

/// Replaces the certificate with a new one for the same key.
pub fn renew(config: &Config) -> anyhow::Result<()> {
    let key = read_file(&config.key_file)?;
    let issued = load_ca(config)?.renew_node(&key, &own_hosts(config))?;
    // The key of an authority that is trusted no more would cut this node off.
    Credentials::from_pem(
        read_file(&config.ca_file)?.as_bytes(),
        issued.certificate.as_bytes(),
        key.as_bytes(),
    )?
    .verify()
    .context("the key of the cluster's authority here does not belong to its certificate")?;
    write_private(&config.cert_file, issued.certificate.as_bytes())
}

/// Gives the cluster another authority, beginning with this node. It still trusts the old one.
pub fn rotate_ca(config: &Config) -> anyhow::Result<()> {
    // The old key may be lost.
    let old = read_file(&config.ca_file)?;
    let new = CertificateAuthority::create(read(config)?.cluster())?;
    write_private(&config.ca_file, (new.certificate().to_owned() + &old).as_bytes())?;
    write_private(&config.ca_key_file, new.key().as_bytes())
}

/// Trusts only the newest authority from now on.
pub fn drop_old_cas(config: &Config) -> anyhow::Result<()> {
    const END: &str = "-----END CERTIFICATE-----\n";
    let all = read_file(&config.ca_file)?;
    let first = all.split_inclusive(END).next().unwrap_or_default();
    // If this node's own certificate is not of that authority, it would be cut off.
    let (cert, key) = (read_file(&config.cert_file)?, read_file(&config.key_file)?);
    Credentials::from_pem(first.as_bytes(), cert.as_bytes(), key.as_bytes())?.verify().context(
        "this node's certificate is of the old authority: renew it first (`gramme certificate renew`)",
    )?;
    write_private(&config.ca_file, first.as_bytes())
}

/// Renews the certificate if it expires soon, or the node has got another address. If that fails, the current one stays in use.
pub(crate) fn renew_if_due(config: &Config) {
    // The caller that needs the certificate reports the error.
    let Ok(credentials) = read(config) else { return };
    let remaining_secs = credentials.not_after().saturating_sub(unix_time().as_secs());
    let hosts_changed = || {
        config.ca_key_file.exists()
            && own_hosts(config).iter().any(|host| !credentials.is_valid_for_host(host))
    };
    if remaining_secs > RENEW_BEFORE_EXPIRY_SECS && !hosts_changed() {
        return;
    }
    let days = remaining_secs / 86_400;
    match renew(config) {
        Ok(()) => {
            tracing::info!(days, "renewed the certificate: the old one expired soon, or named other hosts");
        }
        Err(error) => tracing::error!(
            days,
            "cannot renew the certificate, which expires soon or lacks a host of this node: {error:#}"
        ),
    }
}

/// Keeps the certificate of a running node valid.
#[derive(Debug)]
pub struct CertRenewer {
    /// When the certificates of the node, of the authority and for HTTPS were changed.
    modified: [Option<SystemTime>; 4],
    /// When renewal was last considered.
    last_check: Instant,
}

impl CertRenewer {
    /// Renews the certificate if it is due, as part of a node's start.
    pub fn new(config: &Config) -> Self {
        renew_if_due(config);
        Self { modified: modified(config), last_check: Instant::now() }
    }

    /// Renews the certificate if it is due. Returns whether the file has changed, by this or by any other program.
    pub fn poll(&mut self, config: &Config) -> bool {
        if self.last_check.elapsed() > RENEWAL_CHECK_INTERVAL {
            self.last_check = Instant::now();
            renew_if_due(config);
        }
        let before = std::mem::replace(&mut self.modified, modified(config));
        before != self.modified
    }
}

fn modified(config: &Config) -> [Option<SystemTime>; 4] {
    [&config.cert_file, &config.ca_file, &config.tls_cert_file, &config.tls_key_file]
        .map(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok())
}
