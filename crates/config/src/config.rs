//! Loads a node's settings from flags, `GRAMME_*` variables, `gramme.toml` and defaults, in that order of
//! precedence.
//!
//! All errors are reported together, each with the setting's name and its source.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::num::NonZero;
use std::path::{Path, PathBuf};

use gramme_admission::ThrottleConfig;
use gramme_api::MAX_SHARDS;
use gramme_gossip::{MAX_ADDRESS_BYTES, MAX_ADDRESSES};
use gramme_object::limits;
use gramme_storage::raw::EngineKind;
use rustix::io::Errno;
use toml::de::{DeTable, DeValue};

use crate::addresses::HostPort;
use crate::exit::{USAGE, exit_error};

/// The settings of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    pub http_addr: SocketAddr,
    pub quic_addr: SocketAddr,
    /// The addresses where other nodes reach this one, if they differ from `quic_addr`.
    pub advertise_addr: Option<Vec<String>>,
    pub ca_file: PathBuf,
    pub ca_key_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub ring_file: PathBuf,
    /// The path of a file that holds a token for joining a cluster. A node that belongs to no cluster waits
    /// for this file and then joins.
    pub join_token_file: Option<PathBuf>,
    /// The storage engine, or `None` to keep the store's current engine.
    pub engine: Option<EngineKind>,
    pub log_level: String,
    pub log_format: LogFormat,
    /// The duration from which a request is added to the slow log, in milliseconds.
    pub slow_log_threshold_ms: usize,
    /// The memory that the node may use, in MiB, or `None` to use that of the machine or container.
    pub max_memory_mib: Option<usize>,
    pub max_value_bytes: usize,
    pub max_concurrent_requests: usize,
    /// The maximum number of HTTP and Redis connections, and separately of native connections.
    pub max_connections: usize,
    /// The number of worker threads.
    pub worker_threads: u8,
    pub background: ThrottleConfig,
    pub scrub_interval_hours: usize,
    /// Whether a provisional replica may update values from before the restart, which is unsafe after a rollback.
    pub allow_provisional_updates: bool,
    pub insecure_http: bool,
    /// Whether HTTP and Redis clients on the node's machine have full access while there are no users.
    pub trust_local_clients: bool,
    /// Whether a force-removed node is running in rescue mode, only so that its data can be backed up. Set
    /// only by `--rescue`.
    pub is_rescue_mode: bool,
    /// Whether the node runs inside an application, whose process continues after the node has stopped. Set only by
    /// `LocalCluster`.
    pub is_embedded: bool,
    /// The files or directories whose unreadable blocks the node gives up at this start. Set only on the command line.
    pub discard_unreadable: Vec<PathBuf>,
    /// Whether the HTTP listener uses TLS.
    pub http_tls: bool,
    /// The certificate chain for HTTP and Redis clients, starting with the server certificate.
    pub tls_cert_file: PathBuf,
    pub tls_key_file: PathBuf,
    /// The listen address for Redis clients, or `None` to disable the Redis interface.
    pub redis_addr: Option<SocketAddr>,
    /// The address at which clients reach `redis_addr`, if it is set explicitly.
    pub redis_advertise_addr: Option<HostPort>,
    /// Whether the node presents itself to Redis clients as a member of a Redis Cluster.
    pub redis_cluster_mode: bool,
    /// The master names that `SENTINEL MASTERS` lists.
    pub sentinel_master_names: Vec<String>,
    /// Whether remote Redis clients can connect without TLS, and without authentication while there are no
    /// users.
    pub insecure_redis: bool,
    pub redis_tls: bool,
    /// Additional addresses at which to look for other nodes.
    pub seeds: Vec<String>,
    /// Additional host names under which browsers and other HTTP clients may reach the node, which its
    /// certificate also includes.
    pub http_allowed_hosts: Vec<String>,
}

/// The default path of the configuration file.
pub const DEFAULT_CONFIG_FILE: &str = "gramme.toml";
/// The smallest amount of memory in which a node's limits fit, in MiB.
pub const MIN_MEMORY_MIB: usize = 256;
/// The maximum length of a node name, in bytes.
const MAX_NAME_LEN: usize = 64;

/// A setting's name and default value. Its environment variable is `GRAMME_` and the name in uppercase.
struct Setting {
    name: &'static str,
    default: &'static str,
}

const fn setting(name: &'static str, default: &'static str) -> Setting {
    Setting { name, default }
}

const SETTINGS: &[Setting] = &[
    setting("name", ""),
    setting("data_dir", "data"),
    setting("http_addr", "127.0.0.1:8098"),
    setting("quic_addr", "127.0.0.1:7098"),
    setting("advertise_addr", ""),
    setting("ca_file", "ca.pem"),
    setting("ca_key_file", "ca.key"),
    setting("cert_file", "node.pem"),
    setting("key_file", "node.key"),
    setting("ring_file", "cluster.ring"),
    setting("join_token_file", ""),
    setting("engine", ""),
    setting("log_level", "info"),
    setting("log_format", "text"),
    setting("slow_log_threshold_ms", "100"),
    setting("max_memory_mib", ""),
    setting("max_value_bytes", "1048576"),
    setting("max_concurrent_requests", "4096"),
    setting("max_connections", "10000"),
    setting("worker_threads", ""),
    setting("background_max_mib_per_sec", "64"),
    setting("disk_latency_target_ms", "20"),
    setting("scrub_interval_hours", "24"),
    setting("allow_provisional_updates", "false"),
    setting("insecure_http", "false"),
    setting("trust_local_clients", "true"),
    setting("http_tls", ""),
    setting("tls_cert_file", "node.pem"),
    setting("tls_key_file", "node.key"),
    setting("http_allowed_hosts", ""),
    setting("redis_addr", ""),
    setting("redis_advertise_addr", ""),
    setting("redis_cluster_mode", "false"),
    setting("sentinel_master_names", "mymaster"),
    setting("redis_tls", ""),
    setting("insecure_redis", "false"),
    setting("seeds", ""),
];

/// Error that lists all invalid settings of a configuration.
#[derive(Debug, thiserror::Error)]
#[error("the configuration has {} error{}:\n{}", .0.len(), if .0.len() == 1 { "" } else { "s" }, .0.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"))]
pub struct ConfigErrors(Vec<String>);

/// A setting's unparsed value and its source, such as a file and line.
struct RawSetting {
    value: String,
    source: String,
}

struct ConfigReader {
    raw_settings: BTreeMap<&'static str, RawSetting>,
    base: PathBuf,
    errors: Vec<String>,
}

/// Returns `true` if the environment configures a node, as in a container, so that no configuration file is needed.
///
/// Only a listen address qualifies. Other variables, such as `GRAMME_LOG_LEVEL`, may be set in any shell.
pub fn env_configures_node(environment: impl Fn(&str) -> Option<String>) -> bool {
    ["GRAMME_HTTP_ADDR", "GRAMME_QUIC_ADDR"].iter().any(|name| environment(name).is_some())
}

/// Returns the names of all settings.
pub(crate) fn setting_names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

/// Loads a node's settings from `path` and the environment, for a CLI command. Failures are usage errors.
pub fn load(path: &Path) -> anyhow::Result<Config> {
    let config = Config::load(path, &[], |name| std::env::var(name).ok());
    config.map_err(|errors| exit_error(USAGE, errors.to_string()))
}

impl Config {
    /// Returns the addresses at which other nodes can reach this node.
    pub fn addresses(&self) -> anyhow::Result<Vec<String>> {
        match &self.advertise_addr {
            Some(advertised) => Ok(advertised.clone()),
            None if self.quic_addr.ip().is_unspecified() || self.quic_addr.port() == 0 => {
                let quic_addr = self.quic_addr;
                let message = format!(
                    "other nodes cannot connect to {quic_addr}; set `advertise_addr` to this node's address"
                );
                Err(exit_error(USAGE, message))
            }
            None => Ok(vec![self.quic_addr.to_string()]),
        }
    }

    /// Loads a node's settings from the file at `path`, the environment, and the command-line `overrides`.
    pub fn load(
        path: &Path,
        overrides: &[(String, String)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigErrors> {
        let base = path.parent().unwrap_or(Path::new("")).to_owned();
        let mut reader = ConfigReader { raw_settings: BTreeMap::new(), base, errors: Vec::new() };
        // In a container, the environment can replace the configuration file.
        if path != Path::new(DEFAULT_CONFIG_FILE) || path.exists() || !env_configures_node(&environment) {
            reader.read_file(path);
        }
        for Setting { name, .. } in SETTINGS {
            let variable = format!("GRAMME_{}", name.to_uppercase());
            if let Some(value) = environment(&variable) {
                let value = gramme_text::trim(&value).to_owned();
                reader.raw_settings.insert(name, RawSetting { value, source: variable });
            }
        }
        for (name, value) in overrides {
            match SETTINGS.iter().find(|setting| setting.name == name) {
                Some(setting) => {
                    let raw = RawSetting { value: value.clone(), source: "command line".to_owned() };
                    reader.raw_settings.insert(setting.name, raw);
                }
                None => reader.errors.push(format!("command line: {name}: unknown setting")),
            }
        }
        let config = reader.build();
        match config {
            Some(config) if reader.errors.is_empty() => Ok(config),
            _ => Err(ConfigErrors(reader.errors)),
        }
    }
}

impl ConfigReader {
    fn read_file(&mut self, path: &Path) {
        match gramme_text::read_file(path) {
            Ok(text) => self.read_text(path, &text),
            Err(error) => self.errors.push(format!("{}: {error}", path.display())),
        }
    }

    fn read_text(&mut self, path: &Path, text: &str) {
        let source = |at: usize| {
            let line = text[..at.min(text.len())].matches('\n').count() + 1;
            format!("{}:{line}", path.display())
        };
        let table = match DeTable::parse(text) {
            Ok(table) => table,
            Err(error) => {
                let at = error.span().map_or(0, |span| span.start);
                return self.errors.push(format!("{}: {}", source(at), error.message()));
            }
        };
        for (key, value) in table.get_ref() {
            let name = key.get_ref();
            let source = source(key.span().start);
            let Some(setting) = SETTINGS.iter().find(|setting| setting.name == name) else {
                self.errors.push(format!("{source}: {name}: unknown setting"));
                continue;
            };
            match scalar(value.get_ref()) {
                Some(value) => {
                    self.raw_settings.insert(setting.name, RawSetting { value, source });
                }
                None => {
                    self.errors
                        .push(format!("{source}: {name}: expected a string, an integer or true/false"));
                }
            }
        }
    }

    fn build(&mut self) -> Option<Config> {
        let name = self.parse("name", name);
        let data_dir = self.path("data_dir");
        let http_addr = self.parse("http_addr", address);
        let quic_addr = self.parse("quic_addr", address);
        let advertise_addr = self.parse("advertise_addr", advertised);
        let ca_key_file = self.path("ca_key_file");
        let ca_file = self.path("ca_file");
        let cert_file = self.path("cert_file");
        let key_file = self.path("key_file");
        let ring_file = self.path("ring_file");
        let join_token_file =
            self.parse("join_token_file", |path| Ok((!path.is_empty()).then(|| path.to_owned())));
        let engine =
            self.parse("engine", |name| if name.is_empty() { Ok(None) } else { name.parse().map(Some) });
        let log_level = self.parse("log_level", log_filter);
        let log_format = self.parse("log_format", log_format);
        let slow_log_threshold_ms = self.parse("slow_log_threshold_ms", |value| number(value, 0, 3_600_000));
        let max_memory_mib = self.parse("max_memory_mib", |value| {
            (!value.is_empty()).then(|| number(value, MIN_MEMORY_MIB, 1 << 24)).transpose()
        });
        let max_value_bytes =
            self.parse("max_value_bytes", |value| number(value, 1, limits::MAX_VALUE_BYTES));
        let max_concurrent_requests =
            self.parse("max_concurrent_requests", |value| number(value, 1, 1_000_000));
        let max_connections = self.parse("max_connections", |value| number(value, 1, 1_000_000));
        let worker_threads = self.parse("worker_threads", parse_worker_threads);
        let background_max_mib_per_sec =
            self.parse("background_max_mib_per_sec", |value| number(value, 1, 1 << 14));
        let disk_latency_target_ms = self.parse("disk_latency_target_ms", |value| number(value, 1, 10_000));
        let scrub_interval_hours = self.parse("scrub_interval_hours", |value| number(value, 1, 24 * 366));
        let allow_provisional_updates = self.parse("allow_provisional_updates", boolean);
        let redis_addr =
            self.parse("redis_addr", |value| (!value.is_empty()).then(|| address(value)).transpose());
        let redis_advertise_addr = self.parse("redis_advertise_addr", |value| match advertised(value)? {
            Some(addresses) if addresses.len() > 1 => Err("expected one address".to_owned()),
            addresses => Ok(addresses.and_then(|addresses| HostPort::parse(&addresses[0]))),
        });
        let redis_cluster_mode = self.parse("redis_cluster_mode", boolean);
        let sentinel_master_names = self.parse("sentinel_master_names", |value| {
            Ok(text(value)?.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        });
        let (insecure_http, http_tls) = self.security_settings("http", http_addr, "use --insecure-http");
        let (insecure_redis, redis_tls) =
            self.security_settings("redis", redis_addr.flatten(), "set insecure_redis = true");
        let trust_local_clients = self.parse("trust_local_clients", boolean);
        let tls_cert_file = self.path("tls_cert_file");
        let tls_key_file = self.path("tls_key_file");
        let http_allowed_hosts = self.parse("http_allowed_hosts", hosts);
        let seeds = self.parse("seeds", |value| advertised(value).map(Option::unwrap_or_default));
        Some(Config {
            name: name?,
            data_dir: data_dir?,
            http_addr: http_addr?,
            quic_addr: quic_addr?,
            advertise_addr: advertise_addr?,
            ca_file: ca_file?,
            ca_key_file: ca_key_file?,
            cert_file: cert_file?,
            key_file: key_file?,
            ring_file: ring_file?,
            join_token_file: join_token_file?.map(|path| self.base.join(path)),
            engine: engine?,
            log_level: log_level?,
            log_format: log_format?,
            slow_log_threshold_ms: slow_log_threshold_ms?,
            max_memory_mib: max_memory_mib?,
            max_value_bytes: max_value_bytes?,
            max_concurrent_requests: max_concurrent_requests?,
            max_connections: max_connections?,
            worker_threads: worker_threads?,
            background: ThrottleConfig {
                max_rate: (background_max_mib_per_sec? as u64) << 20,
                target_p99: disk_latency_target_ms? as u64 * 1_000,
                ..ThrottleConfig::DEFAULT
            },
            scrub_interval_hours: scrub_interval_hours?,
            allow_provisional_updates: allow_provisional_updates?,
            insecure_http: insecure_http?,
            trust_local_clients: trust_local_clients?,
            is_rescue_mode: false,
            is_embedded: false,
            discard_unreadable: Vec::new(),
            http_tls: http_tls?,
            tls_cert_file: tls_cert_file?,
            tls_key_file: tls_key_file?,
            http_allowed_hosts: http_allowed_hosts?,
            redis_addr: redis_addr?,
            redis_advertise_addr: redis_advertise_addr?,
            redis_cluster_mode: redis_cluster_mode?,
            sentinel_master_names: sentinel_master_names?,
            insecure_redis: insecure_redis?,
            redis_tls: redis_tls?,
            seeds: seeds?,
        })
    }

    /// Parses the `insecure_{name}` and `{name}_tls` settings of the HTTP or Redis interface.
    ///
    /// TLS is on by default if the address is not a loopback address and the interface is not marked
    /// insecure.
    fn security_settings(
        &mut self,
        name: &str,
        address: Option<SocketAddr>,
        insecure_hint: &str,
    ) -> (Option<bool>, Option<bool>) {
        let is_insecure = self.parse(&format!("insecure_{name}"), boolean);
        let setting = format!("{name}_tls");
        let exposed = address.filter(|address| !address.ip().is_loopback() && is_insecure == Some(false));
        let has_tls = self
            .parse(&setting, |value| if value.is_empty() { Ok(exposed.is_some()) } else { boolean(value) });
        if let (Some(address), Some(false)) = (exposed, has_tls) {
            self.error(&setting, &format!("{address} is reachable from other machines, and would send data and secrets unencrypted; \
                 enable TLS, listen on 127.0.0.1, or {insecure_hint}"));
        }
        (is_insecure, has_tls)
    }

    fn parse<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let default =
            SETTINGS.iter().find(|setting| setting.name == name).map_or("", |setting| setting.default);
        let value = self.raw_settings.get(name).map_or(default, |raw| raw.value.as_str());
        match parse(value) {
            Ok(value) => Some(value),
            Err(reason) => {
                self.error(name, &reason);
                None
            }
        }
    }

    /// Parses a path setting, relative to the directory of the configuration file.
    fn path(&mut self, name: &str) -> Option<PathBuf> {
        let path = self.parse(name, text)?;
        Some(self.base.join(path))
    }

    fn error(&mut self, name: &str, reason: &str) {
        let source = self.raw_settings.get(name).map_or("default", |raw| raw.source.as_str());
        self.errors.push(format!("{source}: {name}: {reason}"));
    }
}

fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(integer) if integer.radix() == 10 => Some(integer.as_str().to_owned()),
        DeValue::Boolean(boolean) => Some(boolean.to_string()),
        _ => None,
    }
}

/// Validates the node name, which defaults to the machine's host name.
fn name(value: &str) -> Result<String, String> {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    if value.is_empty() {
        return Ok(rustix::system::uname().nodename().to_string_lossy().into_owned());
    }
    if value.len() > MAX_NAME_LEN || !value.chars().all(is_allowed) {
        return Err(format!("expected at most {MAX_NAME_LEN} letters, digits, dots, - or _, not '{value}'"));
    }
    Ok(value.to_owned())
}

fn text(value: &str) -> Result<String, String> {
    if value.is_empty() { Err("must not be empty".to_owned()) } else { Ok(value.to_owned()) }
}

fn boolean(value: &str) -> Result<bool, String> {
    value.parse().map_err(|_| format!("expected true or false, not '{value}'"))
}

fn address(value: &str) -> Result<SocketAddr, String> {
    let mut address: SocketAddr =
        value.parse().map_err(|_| format!("expected an address like 127.0.0.1:8098, not '{value}'"))?;
    // `[::]` stands for all interfaces, even if the kernel has no IPv6.
    let lacks_ipv6 = |error: std::io::Error| Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT);
    if address.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((address.ip(), 0)).is_err_and(lacks_ipv6) {
        address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    Ok(address)
}

/// Parses space-separated `HOST:PORT` addresses. Returns `None` if there are none.
fn advertised(value: &str) -> Result<Option<Vec<String>>, String> {
    let addresses: Vec<String> = value.split_whitespace().map(str::to_owned).collect();
    check_addresses(&addresses)?;
    Ok((!addresses.is_empty()).then_some(addresses))
}

/// Checks that the addresses have the form `HOST:PORT`, and are within the limits on their number and length.
pub fn check_addresses(addresses: &[String]) -> Result<(), String> {
    let is_connectable = |address: &String| {
        address.len() <= MAX_ADDRESS_BYTES
            && HostPort::parse(address).is_some_and(|at| at.port > 0 && !at.has_ip(IpAddr::is_unspecified))
    };
    if addresses.len() > MAX_ADDRESSES {
        return Err(format!("expected at most {MAX_ADDRESSES} addresses"));
    }
    match addresses.iter().find(|address| !is_connectable(address)) {
        Some(invalid) => Err(format!("expected addresses like n1.example.org:7098, not '{invalid}'")),
        None => Ok(()),
    }
}

/// Parses host names, separated by spaces.
fn hosts(value: &str) -> Result<Vec<String>, String> {
    let hosts: Vec<String> = value.split_whitespace().map(str::to_owned).collect();
    let is_allowed =
        |host: &String| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match hosts.iter().find(|host| !is_allowed(host)) {
        Some(invalid) => {
            Err(format!("expected ASCII host names without ports, like store.example.org, not '{invalid}'"))
        }
        None => Ok(hosts),
    }
}

fn number(value: &str, min: usize, max: usize) -> Result<usize, String> {
    let parsed = value.parse().ok().filter(|number| (min..=max).contains(number));
    parsed.ok_or_else(|| format!("expected a number from {min} to {max}, not '{value}'"))
}

/// Parses the number of worker threads. The default is one per CPU core, up to `MAX_SHARDS`.
fn parse_worker_threads(value: &str) -> Result<u8, String> {
    let max = usize::from(MAX_SHARDS);
    let worker_threads = match value {
        "" => std::thread::available_parallelism().map_or(1, NonZero::get).min(max),
        value => number(value, 1, max)?,
    };
    Ok(worker_threads as u8)
}

/// Validates a log filter.
///
/// Every directive needs a level. A misspelled level would otherwise be read as a target and disable all
/// other logging.
fn log_filter(value: &str) -> Result<String, String> {
    let is_known = |part: &str| {
        let level = part.rsplit_once('=').map_or(part, |(_, level)| level).trim();
        level.parse::<tracing::level_filters::LevelFilter>().is_ok()
    };
    match value.split(',').find(|part| !is_known(part)) {
        Some(invalid) => {
            let levels = "off, error, warn, info, debug or trace";
            Err(format!("expected {levels}, or TARGET=LEVEL, separated by commas, not '{invalid}'"))
        }
        None => Ok(value.to_owned()),
    }
}

fn log_format(value: &str) -> Result<LogFormat, String> {
    match value {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("expected text or json, not '{value}'")),
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

/// The log target of security events, such as rejected logins.
pub const AUDIT_TARGET: &str = "gramme::audit";

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(text: &str) {
    let mut reader = ConfigReader { raw_settings: BTreeMap::new(), base: PathBuf::new(), errors: Vec::new() };
    reader.read_text(Path::new("gramme.toml"), text);
    let _ = reader.build();
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn load(text: &str, overrides: &[(&str, &str)], environment: &[(&str, &str)]) -> Result<Config, String> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("gramme.toml");
        fs::write(&path, text).expect("a file");
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let overrides: Vec<_> = overrides.iter().map(owned).collect();
        let variable = |name: &str| {
            environment.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        let prefix = directory.path().display().to_string() + "/";
        Config::load(&path, &overrides, variable).map_err(|error| error.to_string().replace(&prefix, ""))
    }

    const MINIMAL: &str = "http_addr = \"127.0.0.1:1\"\nquic_addr = \"127.0.0.1:2\"\n";

    #[test]
    fn settings_snapshot_is_current() {
        const SNAPSHOTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/compatibility/interfaces");
        let line = |setting: &Setting| match setting.default {
            "" => format!("{}\n", setting.name),
            default => format!("{} # default: {default}\n", setting.name),
        };
        let mut lines: Vec<String> = SETTINGS.iter().map(line).collect();
        lines.sort();
        let expected = lines.concat();
        if std::env::var_os("UPDATE_REFERENCE").is_some() {
            fs::create_dir_all(SNAPSHOTS).expect("the directory is writable");
            fs::write(format!("{SNAPSHOTS}/settings.txt"), expected).expect("the snapshot is writable");
        } else {
            let saved = fs::read_to_string(format!("{SNAPSHOTS}/settings.txt")).unwrap_or_default();
            assert!(
                saved == expected,
                "the snapshot settings.txt is out of date; run `cargo xtask generate reference`"
            );
        }
    }

    #[test]
    fn flags_override_environment_and_environment_overrides_file() {
        let file = format!("{MINIMAL}max_concurrent_requests = 10\n");
        let from_file = load(&file, &[], &[]).expect("valid");
        assert_eq!((from_file.max_concurrent_requests, from_file.log_level.as_str()), (10, "info"));
        let environment = [("GRAMME_MAX_CONCURRENT_REQUESTS", "20")];
        assert_eq!(load(&file, &[], &environment).expect("valid").max_concurrent_requests, 20);
        assert_eq!(
            load(&file, &[("max_concurrent_requests", "30")], &environment)
                .expect("valid")
                .max_concurrent_requests,
            30
        );
    }

    #[test]
    fn all_errors_are_reported_with_source_location() {
        let file = "http_addr = \"nowhere\"\nengine = \"rocks\"\n\ncolour = 3\nlog_level = [1]\n";
        let error = load(file, &[("shape", "round")], &[("GRAMME_MAX_CONCURRENT_REQUESTS", "none")])
            .expect_err("mistakes");
        assert_eq!(
            error,
            "the configuration has 6 errors:\n  gramme.toml:4: colour: unknown setting\n  \
             gramme.toml:5: log_level: expected a string, an integer or true/false\n  command line: \
             shape: unknown setting\n  gramme.toml:1: http_addr: expected an address like \
             127.0.0.1:8098, not 'nowhere'\n  gramme.toml:2: engine: unknown engine 'rocks'; choose \
             one of fjall, sled, memory\n  GRAMME_MAX_CONCURRENT_REQUESTS: max_concurrent_requests: \
             expected a number from 1 to 1000000, not 'none'"
        );
    }

    #[test]
    fn http_defaults_to_tls_on_non_loopback_address() {
        let file = "http_addr = \"0.0.0.0:1\"\nquic_addr = \"127.0.0.1:2\"\n";
        let is_encrypted = |more: &[_]| load(file, more, &[]).map(|config| config.http_tls);
        assert_eq!(is_encrypted(&[]), Ok(true));
        assert_eq!(is_encrypted(&[("insecure_http", "true")]), Ok(false));
        assert!(is_encrypted(&[("http_tls", "false")]).expect_err("refused").contains("http_tls: 0.0.0.0:1"));
        assert_eq!(load(MINIMAL, &[], &[]).map(|config| config.http_tls), Ok(false));
    }

    #[test]
    fn advertised_addresses_require_host_and_port() {
        let addresses = |text: &str| load(&format!("{MINIMAL}advertise_addr = \"{text}\"\n"), &[], &[]);
        assert_eq!(addresses("").expect("none").advertise_addr, None);
        let two = addresses("n1.example.org:7098 [::1]:7098").expect("two").advertise_addr;
        assert_eq!(two, Some(vec!["n1.example.org:7098".to_owned(), "[::1]:7098".to_owned()]));
        for invalid in ["n1.example.org", ":7098", "n1:0", "n1:70000", "a:1 b"] {
            assert!(
                addresses(invalid).expect_err("refused").contains("gramme.toml:3: advertise_addr: "),
                "{invalid}"
            );
        }
        assert!(addresses(&"n:1 ".repeat(9)).expect_err("too many").contains("at most 8"));
    }

    #[test]
    fn listen_addresses_default_to_loopback() {
        let config = load("", &[], &[]).expect("valid");
        assert_eq!(config.http_addr.to_string(), "127.0.0.1:8098");
        assert_eq!(config.quic_addr.to_string(), "127.0.0.1:7098");
    }

    #[test]
    fn missing_default_file_is_error_unless_environment_sets_listen_address() {
        // Tests run in the crate's directory, which has no configuration file.
        let load_with = |variable: &str, value: &str| {
            let environment = |name: &str| (name == variable).then(|| value.to_owned());
            Config::load(Path::new(DEFAULT_CONFIG_FILE), &[], environment)
        };
        let error = load_with("GRAMME_LOG_LEVEL", "debug").expect_err("no file");
        assert!(error.to_string().contains("gramme.toml: "), "{error}");
        assert!(load_with("GRAMME_HTTP_ADDR", "127.0.0.1:1").is_ok());
        assert!(load_with("GRAMME_QUIC_ADDR", "127.0.0.1:2").is_ok());
    }

    #[test]
    fn invalid_toml_error_has_line_number() {
        let error = load("http_addr = \"127.0.0.1:1\"\nquic_addr = = 3\n", &[], &[]).expect_err("broken");
        assert!(error.contains("gramme.toml:2:"), "{error}");
    }
}
