//! A node's settings, from flags, then `GRAMME_*`, then `gramme.toml`, then defaults.
//!
//! All mistakes are reported at once, each with the setting's name and where it was set.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};

use gramme_admission::ThrottleConfig;
use gramme_api::MAX_SHARDS;
use gramme_gossip::{MAX_ADDRESS_BYTES, MAX_ADDRESSES};
use gramme_object::limits;
use gramme_storage::EngineKind;
use toml::de::{DeTable, DeValue};

use crate::exit::{USAGE, exit_error};

/// The settings of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    pub http: SocketAddr,
    pub quic: SocketAddr,
    /// The addresses where other nodes reach this one, if they differ from `quic`.
    pub advertise: Option<Vec<String>>,
    pub ca: PathBuf,
    pub ca_key: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub ring: PathBuf,
    /// A file with a token. A node that belongs to no cluster waits for it, and joins.
    pub join: Option<PathBuf>,
    /// `None` keeps the engine of the store.
    pub engine: Option<EngineKind>,
    pub log: String,
    pub log_format: LogFormat,
    pub max_value_bytes: usize,
    pub max_requests: usize,
    /// How many threads share the keys.
    pub worker_threads: u8,
    pub background: ThrottleConfig,
    pub scrub_hours: usize,
    pub insecure_http: bool,
    /// Whether the node runs although its cluster has given it up. Not a setting.
    pub is_rescue_mode: bool,
    /// Whether HTTP is encrypted.
    pub http_tls: bool,
    /// The certificates and the key for that, beginning with the node's.
    pub http_cert: PathBuf,
    pub http_key: PathBuf,
    /// Where Redis clients are served, if anywhere.
    pub redis: Option<SocketAddr>,
    /// The same as for HTTP. The certificate is that of HTTP.
    pub insecure_redis: bool,
    pub redis_tls: bool,
    /// Where to look for all other nodes, beside the addresses that they are known to have.
    pub seeds: Vec<String>,
    /// Host names under which browsers may reach the node, beside its own.
    pub http_hosts: Vec<String>,
}

/// The configuration file, unless another is named.
pub const DEFAULT_CONFIG_FILE: &str = "gramme.toml";
/// The longest name of a node, in bytes.
const MAX_NAME_LEN: usize = 64;

/// A setting's name and default. In the environment, the name is in capitals and prefixed with `GRAMME_`.
struct Setting {
    name: &'static str,
    default: Option<&'static str>,
}

const fn setting(name: &'static str, default: Option<&'static str>) -> Setting {
    Setting { name, default }
}

const SETTINGS: [Setting; 29] = [
    setting("name", Some("")),
    setting("data_dir", Some("data")),
    setting("http", None),
    setting("quic", None),
    setting("advertise", Some("")),
    setting("ca", Some("ca.pem")),
    setting("ca_key", Some("ca.key")),
    setting("cert", Some("node.pem")),
    setting("key", Some("node.key")),
    setting("ring", Some("cluster.ring")),
    setting("join", Some("")),
    setting("engine", Some("")),
    setting("log", Some("info")),
    setting("log_format", Some("human")),
    setting("max_value_bytes", Some("1048576")),
    setting("max_requests", Some("4096")),
    setting("lanes", Some("")),
    setting("background_mib", Some("64")),
    setting("foreground_p99_ms", Some("20")),
    setting("scrub_hours", Some("24")),
    setting("insecure_http", Some("false")),
    setting("http_tls", Some("")),
    setting("http_cert", Some("node.pem")),
    setting("http_key", Some("node.key")),
    setting("http_hosts", Some("")),
    setting("redis", Some("")),
    setting("redis_tls", Some("")),
    setting("insecure_redis", Some("false")),
    setting("peers", Some("")),
];

/// All mistakes in a configuration.
#[derive(Debug, thiserror::Error)]
#[error("the configuration has {} mistake{}:\n{}", .0.len(), if .0.len() == 1 { "" } else { "s" }, .0.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"))]
pub struct ConfigErrors(Vec<String>);

/// A setting's value and where it was set.
struct RawSetting {
    value: String,
    source: String,
}

struct ConfigReader {
    raw_settings: BTreeMap<&'static str, RawSetting>,
    base: PathBuf,
    errors: Vec<String>,
}

/// Whether the environment has all that a node must be told.
pub fn env_configures_node(environment: impl Fn(&str) -> Option<String>) -> bool {
    ["GRAMME_HTTP", "GRAMME_QUIC"].iter().all(|name| environment(name).is_some())
}

/// Reads the settings that a command needs of a node.
pub fn load(path: &Path) -> anyhow::Result<Config> {
    let config = Config::load(path, &[], |name| std::env::var(name).ok());
    config.map_err(|errors| exit_error(USAGE, errors.to_string()))
}

impl Config {
    /// The addresses where other nodes reach this node.
    pub fn addresses(&self) -> anyhow::Result<Vec<String>> {
        match &self.advertise {
            Some(advertised) => Ok(advertised.clone()),
            None if self.quic.ip().is_unspecified() || self.quic.port() == 0 => {
                let quic = self.quic;
                let message =
                    format!("other nodes cannot connect to {quic}; set `advertise` to this node's address");
                Err(exit_error(USAGE, message))
            }
            None => Ok(vec![self.quic.to_string()]),
        }
    }

    /// Reads the settings of a node from the file at `path`. `overrides` are names and values from the command line.
    pub fn load(
        path: &Path,
        overrides: &[(String, String)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigErrors> {
        let base = path.parent().unwrap_or(Path::new("")).to_owned();
        let mut reader = ConfigReader { raw_settings: BTreeMap::new(), base, errors: Vec::new() };
        // Containers have no file, but an environment.
        if path != Path::new(DEFAULT_CONFIG_FILE) || path.exists() || !env_configures_node(&environment) {
            reader.read_file(path);
        }
        for Setting { name, .. } in &SETTINGS {
            let variable = format!("GRAMME_{}", name.to_uppercase());
            if let Some(value) = environment(&variable) {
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
        match fs::read_to_string(path) {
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
            let (name, source) = (key.get_ref(), source(key.span().start));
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
        let http = self.parse("http", address);
        let quic = self.parse("quic", address);
        let advertise = self.parse("advertise", advertised);
        let ca_key = self.path("ca_key");
        let (ca, cert, key, ring) = (self.path("ca"), self.path("cert"), self.path("key"), self.path("ring"));
        let join = self.parse("join", |path| Ok((!path.is_empty()).then(|| path.to_owned())));
        let engine =
            self.parse("engine", |name| if name.is_empty() { Ok(None) } else { name.parse().map(Some) });
        let log = self.parse("log", log_filter);
        let log_format = self.parse("log_format", log_format);
        let max_value_bytes =
            self.parse("max_value_bytes", |value| number(value, 1, limits::MAX_VALUE_BYTES));
        let max_requests = self.parse("max_requests", |value| number(value, 1, 1_000_000));
        let worker_threads = self.parse("lanes", parse_worker_threads);
        let background_mib = self.parse("background_mib", |value| number(value, 1, 1 << 14));
        let foreground_p99_ms = self.parse("foreground_p99_ms", |value| number(value, 1, 10_000));
        let scrub_hours = self.parse("scrub_hours", |value| number(value, 1, 24 * 366));
        let redis = self.parse("redis", |value| (!value.is_empty()).then(|| address(value)).transpose());
        let (insecure_http, http_tls) = self.security_settings("http", http, "use --insecure-http");
        let (insecure_redis, redis_tls) =
            self.security_settings("redis", redis.flatten(), "set insecure_redis = true");
        let (http_cert, http_key) = (self.path("http_cert"), self.path("http_key"));
        let http_hosts = self.parse("http_hosts", hosts);
        let seeds = self.parse("peers", |value| advertised(value).map(Option::unwrap_or_default));
        Some(Config {
            name: name?,
            data_dir: data_dir?,
            http: http?,
            quic: quic?,
            advertise: advertise?,
            ca: ca?,
            ca_key: ca_key?,
            cert: cert?,
            key: key?,
            ring: ring?,
            join: join?.map(|path| self.base.join(path)),
            engine: engine?,
            log: log?,
            log_format: log_format?,
            max_value_bytes: max_value_bytes?,
            max_requests: max_requests?,
            worker_threads: worker_threads?,
            background: ThrottleConfig {
                max_rate: (background_mib? as u64) << 20,
                target_p99: foreground_p99_ms? as u64 * 1_000,
                ..ThrottleConfig::DEFAULT
            },
            scrub_hours: scrub_hours?,
            insecure_http: insecure_http?,
            is_rescue_mode: false,
            http_tls: http_tls?,
            http_cert: http_cert?,
            http_key: http_key?,
            http_hosts: http_hosts?,
            redis: redis?,
            insecure_redis: insecure_redis?,
            redis_tls: redis_tls?,
            seeds: seeds?,
        })
    }

    /// Whether an interface is open to strangers, and whether it is encrypted.
    fn security_settings(
        &mut self,
        name: &str,
        address: Option<SocketAddr>,
        insecure_hint: &str,
    ) -> (Option<bool>, Option<bool>) {
        let boolean =
            |value: &str| value.parse().map_err(|_| format!("expected true or false, not '{value}'"));
        let (is_insecure, setting) =
            (self.parse(&format!("insecure_{name}"), boolean), format!("{name}_tls"));
        let exposed = address.filter(|address| !address.ip().is_loopback() && is_insecure == Some(false));
        let has_tls = self
            .parse(&setting, |value| if value.is_empty() { Ok(exposed.is_some()) } else { boolean(value) });
        if let (Some(address), Some(false)) = (exposed, has_tls) {
            self.error(&setting, &format!("{address} can be reached from other machines, which would see all data and secrets; encrypt it, listen on 127.0.0.1, or {insecure_hint}"));
        }
        (is_insecure, has_tls)
    }

    fn parse<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let default =
            SETTINGS.iter().find(|setting| setting.name == name).and_then(|setting| setting.default);
        let value = self.raw_settings.get(name).map(|raw| raw.value.clone()).or(default.map(str::to_owned));
        let Some(value) = value else {
            self.errors.push(format!("{name}: this setting is required"));
            return None;
        };
        match parse(&value) {
            Ok(value) => Some(value),
            Err(reason) => {
                self.error(name, &reason);
                None
            }
        }
    }

    /// Paths are relative to the directory of the settings file.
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

/// A name for people, by default that of the machine.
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

fn address(value: &str) -> Result<SocketAddr, String> {
    value.parse().map_err(|_| format!("expected an address like 127.0.0.1:8098, not '{value}'"))
}

/// Parses addresses for other nodes to connect to, separated by spaces: host names or IP addresses, each with a port.
/// Returns `None` if there are none.
fn advertised(value: &str) -> Result<Option<Vec<String>>, String> {
    let addresses: Vec<String> = value.split_whitespace().map(str::to_owned).collect();
    check_addresses(&addresses)?;
    Ok((!addresses.is_empty()).then_some(addresses))
}

/// Checks that these look like addresses that a node can connect to.
pub fn check_addresses(addresses: &[String]) -> Result<(), String> {
    let is_connectable = |address: &String| {
        let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
        address.len() <= MAX_ADDRESS_BYTES
            && port.is_some_and(|port| port.parse::<u16>().is_ok_and(|port| port > 0))
    };
    if addresses.len() > MAX_ADDRESSES {
        return Err(format!("at most {MAX_ADDRESSES} addresses"));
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
        Some(invalid) => Err(format!(
            "expected host names like store.example.org, of ASCII letters and without ports, not '{invalid}'"
        )),
        None => Ok(hosts),
    }
}

fn number(value: &str, min: usize, max: usize) -> Result<usize, String> {
    let parsed = value.parse().ok().filter(|number| (min..=max).contains(number));
    parsed.ok_or_else(|| format!("expected a number from {min} to {max}, not '{value}'"))
}

/// By default, one lane for each processor.
fn parse_worker_threads(value: &str) -> Result<u8, String> {
    let max = usize::from(MAX_SHARDS);
    let worker_threads = match value {
        "" => std::thread::available_parallelism().map_or(1, NonZero::get).min(max),
        value => number(value, 1, max)?,
    };
    Ok(worker_threads as u8)
}

/// Checks what to log. A word alone would mean a part of the program, and turn off everything else.
fn log_filter(value: &str) -> Result<String, String> {
    let is_known = |part: &str| {
        let level = part.rsplit_once('=').map_or(part, |(_, level)| level).trim();
        level.parse::<tracing::level_filters::LevelFilter>().is_ok()
    };
    match value.split(',').find(|part| !is_known(part)) {
        Some(invalid) => {
            let levels = "off, error, warn, info, debug or trace";
            Err(format!("expected {levels}, or PART=LEVEL, separated by commas, not '{invalid}'"))
        }
        None => Ok(value.to_owned()),
    }
}

fn log_format(value: &str) -> Result<LogFormat, String> {
    match value {
        "human" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("expected human or json, not '{value}'")),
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
pub fn fuzz(text: &str) {
    let mut reader = ConfigReader { raw_settings: BTreeMap::new(), base: PathBuf::new(), errors: Vec::new() };
    reader.read_text(Path::new("gramme.toml"), text);
    let _ = reader.build();
}

#[cfg(test)]
mod tests {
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

    const MINIMAL: &str = "http = \"127.0.0.1:1\"\nquic = \"127.0.0.1:2\"\n";

    #[test]
    fn flags_override_environment_and_environment_overrides_file() {
        let file = format!("{MINIMAL}max_requests = 10\n");
        let from_file = load(&file, &[], &[]).expect("valid");
        assert_eq!((from_file.max_requests, from_file.log.as_str()), (10, "info"));
        let environment = [("GRAMME_MAX_REQUESTS", "20")];
        assert_eq!(load(&file, &[], &environment).expect("valid").max_requests, 20);
        assert_eq!(load(&file, &[("max_requests", "30")], &environment).expect("valid").max_requests, 30);
    }

    #[test]
    fn all_errors_are_reported_with_source_location() {
        let file = "http = \"nowhere\"\nengine = \"rocks\"\n\ncolour = 3\nlog = [1]\n";
        let error =
            load(file, &[("shape", "round")], &[("GRAMME_MAX_REQUESTS", "none")]).expect_err("mistakes");
        assert_eq!(
            error,
            "the configuration has 7 mistakes:\n  \
             gramme.toml:4: colour: unknown setting\n  \
             gramme.toml:5: log: expected a string, an integer or true/false\n  \
             command line: shape: unknown setting\n  \
             gramme.toml:1: http: expected an address like 127.0.0.1:8098, not 'nowhere'\n  \
             quic: this setting is required\n  \
             gramme.toml:2: engine: unknown engine 'rocks'; choose one of fjall, sled, memory\n  \
             GRAMME_MAX_REQUESTS: max_requests: expected a number from 1 to 1000000, not 'none'"
        );
    }

    #[test]
    fn http_defaults_to_tls_on_non_loopback_address() {
        let file = "http = \"0.0.0.0:1\"\nquic = \"127.0.0.1:2\"\n";
        let is_encrypted = |more: &[_]| load(file, more, &[]).map(|config| config.http_tls);
        assert_eq!(is_encrypted(&[]), Ok(true));
        assert_eq!(is_encrypted(&[("insecure_http", "true")]), Ok(false));
        assert!(is_encrypted(&[("http_tls", "false")]).expect_err("refused").contains("http_tls: 0.0.0.0:1"));
        assert_eq!(load(MINIMAL, &[], &[]).map(|config| config.http_tls), Ok(false));
    }

    #[test]
    fn advertised_addresses_require_host_and_port() {
        let addresses = |text: &str| load(&format!("{MINIMAL}advertise = \"{text}\"\n"), &[], &[]);
        assert_eq!(addresses("").expect("none").advertise, None);
        let two = addresses("n1.example.org:7098 [::1]:7098").expect("two").advertise;
        assert_eq!(two, Some(vec!["n1.example.org:7098".to_owned(), "[::1]:7098".to_owned()]));
        for invalid in ["n1.example.org", ":7098", "n1:0", "n1:70000", "a:1 b"] {
            assert!(
                addresses(invalid).expect_err("refused").contains("gramme.toml:3: advertise: "),
                "{invalid}"
            );
        }
        assert!(addresses(&"n:1 ".repeat(9)).expect_err("too many").contains("at most 8"));
    }

    #[test]
    fn invalid_toml_error_has_line_number() {
        let error = load("http = \"127.0.0.1:1\"\nquic = = 3\n", &[], &[]).expect_err("broken");
        assert!(error.contains("gramme.toml:2:"), "{error}");
    }
}
