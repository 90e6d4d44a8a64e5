//! Loads, renews and reloads a node's certificate, and rotates the cluster's certificate authority (CA).
//!
//! Expired certificates can stop an entire cluster. A node that has the CA key therefore renews its own
//! certificate when a third of its lifetime remains. It also checks at every startup, in case it was down for
//! a long time.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use gramme_ring::NodeId;
use gramme_transport::raw::{TlsServer, certificate_expiry};
use gramme_transport::{CertificateAuthority, Credentials, Role};

use crate::addresses::HostPort;
use crate::config::Config;
use crate::files::{ensure_private, write_private};
use crate::ring_file::RingFile;
use crate::time::unix_time;

/// The remaining lifetime at which a certificate is renewed: a third of a year.
const RENEW_BEFORE_EXPIRY_SECS: u64 = 122 * 86_400;
/// The interval at which a node checks whether its certificate is due for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3_600);
/// The maximum number of other nodes' host names in a certificate, which is part of every handshake.
const MAX_SITE_HOSTS: usize = 100;

/// Reads a PEM file. Errors include the path.
pub fn read_file(path: &Path) -> anyhow::Result<String> {
    gramme_text::read_credentials(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Loads the node's TLS credentials from disk. Fails if other users can access a private key file.
pub fn read(config: &Config) -> anyhow::Result<Credentials> {
    ensure_private(&config.key_file)?;
    if config.ca_key_file.exists() {
        ensure_private(&config.ca_key_file)?;
    }
    let ca = read_file(&config.ca_file)?;
    let cert = read_file(&config.cert_file)?;
    let key = read_file(&config.key_file)?;
    Ok(Credentials::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes())?)
}

/// Creates the TLS server for HTTPS and Redis clients, which by default uses the node's own certificate.
pub fn https_server(config: &Config) -> anyhow::Result<TlsServer> {
    let (chain, key) = https_files(config)?;
    let server = TlsServer::from_pem(chain.as_bytes(), key.as_bytes()).with_context(|| unusable(config))?;
    load_node_certificate(config, &server)?;
    Ok(server)
}

/// Reloads the certificates for HTTPS and Redis clients. An invalid one does not keep the other from loading.
pub fn reload_https(config: &Config, server: &TlsServer) -> anyhow::Result<()> {
    let node = load_node_certificate(config, server);
    let (chain, key) = https_files(config)?;
    server.replace(chain.as_bytes(), key.as_bytes()).with_context(|| unusable(config))?;
    node
}

/// Loads the certificate that commands with `--config` request, whichever certificate other clients receive.
fn load_node_certificate(config: &Config, server: &TlsServer) -> anyhow::Result<()> {
    let cert = read_file(&config.cert_file)?;
    let key = read_file(&config.key_file)?;
    Ok(server.set_node_certificate(cert.as_bytes(), key.as_bytes())?)
}

fn unusable(config: &Config) -> String {
    format!("cannot use {} with the key {}", config.tls_cert_file.display(), config.tls_key_file.display())
}

/// Returns the expiry of the certificate in `tls_cert_file`, as Unix time in seconds.
///
/// Returns `None` if clients receive the node's own certificate or do not use TLS, or if the file is invalid.
pub fn tls_not_after(config: &Config) -> Option<u64> {
    if config.tls_cert_file == config.cert_file || !(config.http_tls || config.redis_tls) {
        return None;
    }
    certificate_expiry(read_file(&config.tls_cert_file).ok()?.as_bytes()).ok()
}

fn https_files(config: &Config) -> anyhow::Result<(String, String)> {
    ensure_private(&config.tls_key_file)?;
    Ok((read_file(&config.tls_cert_file)?, read_file(&config.tls_key_file)?))
}

/// Returns the expiry of the node's certificate, as Unix time in seconds.
pub fn not_after(config: &Config) -> anyhow::Result<u64> {
    Ok(read(config)?.not_after())
}

/// Returns the node ID in the node's certificate.
pub fn node_id(config: &Config) -> anyhow::Result<NodeId> {
    match *read(config)?.role() {
        Role::Node(node_id) => Ok(node_id),
        Role::Client(_) => {
            bail!("{} is a client certificate, not a node certificate", config.cert_file.display())
        }
    }
}

/// Loads the cluster's CA. Fails if this node does not have the CA key.
pub fn load_ca(config: &Config) -> anyhow::Result<CertificateAuthority> {
    let key = read_file(&config.ca_key_file).context(
        "this node does not have the CA key; use a node that has it (see docs/security.md), or \
             if the key is lost, create a new CA with `gramme certificate rotate-ca`",
    )?;
    Ok(CertificateAuthority::load(read(config)?.cluster(), read_file(&config.ca_file)?, key)?)
}

/// Returns the host names for a node's certificate: `names` and the loopback names, without duplicates.
pub(crate) fn hosts(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut hosts: Vec<String> = names.into_iter().chain(loopback).collect();
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Returns all host names under which clients can reach this node, which its certificate must include.
pub fn own_hosts(config: &Config) -> Vec<String> {
    // If no address is configured, other nodes use the address in the ring.
    let quic = config.addresses().unwrap_or_default();
    let clients = [Some(config.http_address()), config.redis_address(), config.direct_redis_address()];
    let addresses = quic.iter().map(|address| HostPort::parse(address)).chain(clients).flatten();
    let usable = addresses.filter(|address| !address.has_ip(IpAddr::is_unspecified));
    hosts(usable.map(|address| address.host).chain(config.http_allowed_hosts.iter().cloned()))
}

/// Returns the hosts that the members of this node's site advertise, if clients receive the node's own certificate.
///
/// Some Sentinel clients verify every node against the name of one.
fn site_hosts(config: &Config) -> Vec<String> {
    let is_presented = config.tls_cert_file == config.cert_file && (config.http_tls || config.redis_tls);
    let (true, Ok(local_id), Ok(RingFile { ring, .. })) =
        (is_presented, node_id(config), RingFile::read(&config.ring_file))
    else {
        return Vec::new();
    };
    let site = ring.layout.member(local_id).map_or("", |member| &member.site);
    let is_at_site = |node| ring.layout.member(node).is_some_and(|member| member.site == site);
    let addresses =
        ring.addresses.iter().filter(|(node, _)| is_at_site(*node)).flat_map(|(_, addresses)| addresses);
    let names = addresses.filter_map(|address| Some(HostPort::parse(address)?.host));
    // One name that a certificate cannot hold would make every renewal fail.
    hosts(names.filter(|host| host.is_ascii()).take(MAX_SITE_HOSTS))
}

/// Replaces the node's certificate with a new one for the same private key.
pub fn renew(config: &Config) -> anyhow::Result<()> {
    let key = read_file(&config.key_file)?;
    let names = hosts(own_hosts(config).into_iter().chain(site_hosts(config)));
    let issue = || anyhow::Ok(load_ca(config)?.renew_node(&key, &names)?);
    let mut issued = issue()?;
    // Nodes recognize a renewal by its later expiry, which has a resolution of one second.
    if certificate_expiry(issued.certificate.as_bytes())? == not_after(config)? {
        std::thread::sleep(Duration::from_secs(1));
        issued = issue()?;
    }
    // A certificate signed by a CA that is no longer trusted would isolate this node.
    Credentials::from_pem(
        read_file(&config.ca_file)?.as_bytes(),
        issued.certificate.as_bytes(),
        key.as_bytes(),
    )?
    .verify()
    .context("this node's CA key does not match a trusted CA certificate")?;
    write_private(&config.cert_file, issued.certificate.as_bytes())
}

/// Creates a new CA and installs it on this node, which continues to trust the old CA.
pub fn rotate_ca(config: &Config) -> anyhow::Result<()> {
    // The old CA key is not needed, since it may be lost.
    let old = read_file(&config.ca_file)?;
    let new = CertificateAuthority::create(read(config)?.cluster())?;
    write_private(&config.ca_file, (new.certificate().to_owned() + &old).as_bytes())?;
    write_private(&config.ca_key_file, new.key().as_bytes())
}

/// Removes all CA certificates except the newest from the node's trust file.
pub fn drop_old_cas(config: &Config) -> anyhow::Result<()> {
    // The node would be isolated if its own certificate was not issued by the newest CA.
    write_private(&config.ca_file, newest_ca_if_issuer(config)?.as_bytes())
}

/// Returns the newest CA certificate. Fails unless that CA has issued the node's certificate.
fn newest_ca_if_issuer(config: &Config) -> anyhow::Result<String> {
    const END: &str = "-----END CERTIFICATE-----\n";
    let all = read_file(&config.ca_file)?;
    let first = all.split_inclusive(END).next().unwrap_or_default();
    let cert = read_file(&config.cert_file)?;
    let key = read_file(&config.key_file)?;
    Credentials::from_pem(first.as_bytes(), cert.as_bytes(), key.as_bytes())?
        .verify()
        .context("this node's certificate was issued by the old CA; run `gramme certificate renew` first")?;
    Ok(first.to_owned())
}

/// Renews the node's certificate if it expires soon or lacks a host name of the node or its site.
///
/// If renewal fails, the current certificate stays in use.
pub(crate) fn renew_if_due(config: &Config, now: Duration) {
    // The caller that needs the certificate reports the error.
    let Ok(credentials) = read(config) else { return };
    let remaining_secs = credentials.not_after().saturating_sub(now.as_secs());
    let lacks_any = |hosts: Vec<String>| hosts.iter().any(|host| !credentials.is_valid_for_host(host));
    // During a rotation, the other nodes may not trust the new CA yet.
    let hosts_changed = || {
        config.ca_key_file.exists()
            && (lacks_any(own_hosts(config))
                || lacks_any(site_hosts(config)) && newest_ca_if_issuer(config).is_ok())
    };
    if remaining_secs > RENEW_BEFORE_EXPIRY_SECS && !hosts_changed() {
        return;
    }
    let days = remaining_secs / 86_400;
    match renew(config) {
        Ok(()) => {
            tracing::info!(
                days,
                "renewed the certificate because it was close to expiry or lacked a host name"
            );
        }
        Err(error) => tracing::error!(
            days,
            "cannot renew the certificate, which is close to expiry or lacks a host name: {error:#}"
        ),
    }
}

/// A poller that renews a running node's certificate and detects changes to its certificate files.
#[derive(Debug)]
pub struct CertRenewer {
    /// The modification times of the node certificate, the CA certificate, and the HTTPS certificate and key.
    modified: [Option<SystemTime>; 4],
    /// The Unix time of the last check for whether the node's certificate is due for renewal.
    last_check: Duration,
    /// The modification time of the ring file at that check.
    ring_modified: Option<SystemTime>,
}

impl CertRenewer {
    /// Creates the certificate renewer at node startup, and renews the certificate if it is due.
    pub fn new(config: &Config) -> Self {
        let now = unix_time();
        let ring_modified = modified_at(&config.ring_file);
        renew_if_due(config, now);
        Self { modified: modified(config), last_check: now, ring_modified }
    }

    /// Renews the certificate if it is due, and returns `true` if any certificate file changed since the last
    /// call.
    ///
    /// Changes by other processes are included.
    pub fn poll(&mut self, config: &Config) -> bool {
        self.poll_at(config, unix_time())
    }

    fn poll_at(&mut self, config: &Config, now: Duration) -> bool {
        let ring_modified = modified_at(&config.ring_file);
        if now.abs_diff(self.last_check) > RENEWAL_CHECK_INTERVAL || ring_modified != self.ring_modified {
            self.last_check = now;
            self.ring_modified = ring_modified;
            renew_if_due(config, now);
        }
        let before = std::mem::replace(&mut self.modified, modified(config));
        before != self.modified
    }
}

fn modified(config: &Config) -> [Option<SystemTime>; 4] {
    [&config.cert_file, &config.ca_file, &config.tls_cert_file, &config.tls_key_file]
        .map(|path| modified_at(path))
}

fn modified_at(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Member, PlanRequest, Site, plan};

    use super::*;
    use crate::bootstrap::initial_ring;

    #[test]
    fn files_saved_on_windows_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let windows = |text: &str| format!("\u{feff} {text}").replace('\n', " \r\n");
        let utf16 = |text: &str| windows(text).encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        let file = directory.path().join("gramme.toml");
        fs::write(&file, utf16("http_addr = \"127.0.0.1:1\"\nquic_addr = \"127.0.0.1:2\"\n")).unwrap();
        let config = Config::load(&file, &[], |_| None).unwrap();
        let other_ca = CertificateAuthority::create("test").unwrap();
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue_node(&own_hosts(&config)).unwrap();
        let concatenated = windows(ca.certificate()) + &windows(other_ca.certificate());
        write_private(&config.ca_file, concatenated.as_bytes()).unwrap();
        write_private(&config.cert_file, &utf16(&issued.certificate)).unwrap();
        write_private(&config.key_file, windows(&issued.key).as_bytes()).unwrap();
        read(&config).unwrap().verify().unwrap();
        https_server(&config).unwrap();
        drop_old_cas(&config).unwrap();
        assert_eq!(fs::read_to_string(&config.ca_file).unwrap(), ca.certificate());
    }

    /// Creates the files of a node with the CA key, except for its ring file.
    fn new_node(directory: &Path) -> Config {
        let file = directory.join("gramme.toml");
        fs::write(&file, "http_addr = \"127.0.0.1:1\"\nquic_addr = \"127.0.0.1:2\"\nhttp_tls = true\n")
            .unwrap();
        let config = Config::load(&file, &[], |_| None).unwrap();
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue_node(&own_hosts(&config)).unwrap();
        for (path, pem) in [
            (&config.ca_file, ca.certificate()),
            (&config.ca_key_file, ca.key()),
            (&config.cert_file, issued.certificate.as_str()),
            (&config.key_file, issued.key.as_str()),
        ] {
            write_private(path, pem.as_bytes()).unwrap();
        }
        config
    }

    /// Writes a ring file in which the node shares the north with `north.example`, and not with `south.example`.
    fn write_sites(config: &Config) {
        let ids = [node_id(config).unwrap(), NodeId(1), NodeId(2)];
        let members =
            ids.iter().zip(["north", "north", "south"]).map(|(id, site)| Member::new(*id).with_site(site));
        let members = Vec::from_iter(members);
        let sites = [Site::new("north", 2), Site::new("south", 1)];
        let layout = plan(&PlanRequest::new(&members, 3, 1).with_sites(&sites)).unwrap().layout;
        let addresses = vec![
            (ids[1], vec!["north.example:7098".to_owned(), "nörd.example:7098".to_owned()]),
            (ids[2], vec!["south.example:7098".to_owned()]),
        ];
        initial_ring("test", addresses, layout).write(&config.ring_file).unwrap();
    }

    #[test]
    fn running_node_adds_the_hosts_of_its_site() {
        let directory = tempfile::tempdir().unwrap();
        let config = new_node(directory.path());
        let mut renewer = CertRenewer::new(&config);
        write_sites(&config);
        assert!(renewer.poll(&config));
        let credentials = read(&config).unwrap();
        assert!(credentials.is_valid_for_host("north.example") && credentials.is_valid_for_host("localhost"));
        assert!(!credentials.is_valid_for_host("south.example"));
    }

    #[test]
    fn new_member_does_not_advance_a_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let config = new_node(directory.path());
        rotate_ca(&config).unwrap();
        let mut renewer = CertRenewer::new(&config);
        write_sites(&config);
        assert!(!renewer.poll(&config));
    }

    #[test]
    fn running_node_renews_certificate_before_expiry() {
        let directory = tempfile::tempdir().unwrap();
        let config = new_node(directory.path());
        let mut renewer = CertRenewer::new(&config);
        let first_expiry = not_after(&config).unwrap();
        let after_days = |days: u64| unix_time() + Duration::from_secs(days * 86_400);
        assert!(!renewer.poll_at(&config, after_days(240)));
        assert!(renewer.poll_at(&config, after_days(245)));
        assert!(not_after(&config).unwrap() > first_expiry);
    }
}
