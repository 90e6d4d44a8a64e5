//! Connects to a server for the first time, and determines its capabilities and its clock.
//!
//! A URL can contain a password, so messages name a server only by its host and port.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow, bail};
use gramme_config::exit::{REJECTED, UNREACHABLE, USAGE, exit_error};
use gramme_transport::raw::TlsClient;
use redis::{Client, IntoConnectionInfo, RedisError, RedisResult, TlsCertificates, Value, cmd};

use crate::connection::time_ms;
use crate::key::SizeLimits;
use crate::socket::Connector;
use crate::state::{Role, State};

/// The clock difference below which expiry times are copied unchanged, in milliseconds.
const CLOCK_TOLERANCE_MS: i64 = 100;
/// The key that is read to test whether a server has a command.
const PROBE_KEY: &str = "gramme:probe";
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The location and credentials of a Redis server or a Gramme cluster.
#[derive(Clone, Default)]
pub struct Address {
    /// The `redis://` or `rediss://` URLs of the server, or of several nodes of one cluster.
    pub urls: Vec<String>,
    /// The password for URLs that contain none.
    pub password: Option<String>,
    /// The files with the CA certificates for `rediss://` URLs. If there are none, the public CAs are trusted.
    pub ca_files: Vec<PathBuf>,
    /// Whether to request a Gramme node's own certificate, instead of one for a URL's host. It needs `ca_files`.
    pub uses_node_certificate: bool,
}

impl Address {
    /// Creates an address from one URL.
    #[must_use]
    pub fn new(url: &str) -> Self {
        Self { urls: vec![url.to_owned()], ..Self::default() }
    }

    /// Returns the database number in the path of the first URL, if it has one.
    #[must_use]
    pub fn database(&self) -> Option<u32> {
        redis::parse_redis_url(self.urls.first()?)?.path().trim_matches('/').parse().ok()
    }

    fn client(&self, url: &str) -> anyhow::Result<Connector> {
        let info = url.into_connection_info().map_err(|_| {
            let message = "expected a URL like redis://HOST:PORT or rediss://USER:PASSWORD@HOST:PORT, with special \
                 characters in the password percent-encoded";
            exit_error(USAGE, message)
        })?;
        // Replies are parsed as RESP2, and each batch selects its own database.
        let mut settings =
            info.redis_settings().clone().set_db(0).set_protocol(redis::ProtocolVersion::RESP2);
        if let (None, Some(password)) = (info.redis_settings().password(), &self.password) {
            settings = settings.set_password(password);
        }
        // With a user name, `AUTH` also succeeds on a server that needs no password.
        if settings.password().is_some() && settings.username().is_none() {
            settings = settings.set_username("default");
        }
        let info = info.set_redis_settings(settings);
        if self.ca_files.is_empty() || !url.starts_with("rediss://") {
            return Ok(Connector::new(Client::open(info)?, None));
        }
        let mut roots = Vec::new();
        for path in &self.ca_files {
            let text = gramme_text::read_credentials(path).map_err(|error| {
                exit_error(USAGE, format!("cannot read the CA certificate {}: {error}", path.display()))
            })?;
            roots.extend(text.into_bytes());
        }
        let invalid = |error: &dyn std::fmt::Display| {
            let paths: Vec<String> = self.ca_files.iter().map(|path| path.display().to_string()).collect();
            exit_error(USAGE, format!("cannot read the CA certificate {}: {error}", paths.join(" or ")))
        };
        if self.uses_node_certificate {
            let tls = TlsClient::from_pem(&roots).map_err(|error| invalid(&error))?;
            return Ok(Connector::new(Client::open(info)?, Some(tls)));
        }
        let client =
            Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert: Some(roots) });
        Ok(Connector::new(client.map_err(|error| invalid(&error))?, None))
    }
}

/// A Redis server or a Gramme cluster that has accepted a connection.
pub struct Server {
    /// The host and port.
    pub(crate) name: String,
    pub(crate) clients: Vec<Connector>,
    /// The random ID of the process that accepted the first connection.
    pub(crate) run_id: Option<String>,
    /// The limits of a Gramme cluster, or `None` if the server is Redis.
    pub(crate) limits: Option<SizeLimits>,
    /// Whether the server has `PEXPIRETIME`, and therefore also `SET` with `PXAT`.
    pub(crate) has_absolute_expiry: bool,
    /// Whether the fields of a hash can have their own expiry times.
    pub(crate) has_field_expiry: bool,
    /// The lowest and highest possible lead of the server's clock over the local clock, in milliseconds.
    clock_lead_ms: (i64, i64),
}

impl Server {
    /// Connects to the first URL of `address` that responds. Changes nothing on the server.
    ///
    /// # Errors
    /// Fails if the address is invalid, if no URL is reachable, if the server rejects the credentials, or if it is
    /// a Sentinel or part of a Redis Cluster.
    pub fn connect(address: &Address) -> anyhow::Result<Self> {
        let clients: Vec<Connector> =
            address.urls.iter().map(|url| address.client(url)).collect::<Result<_, _>>()?;
        let mut errors = Vec::new();
        for client in &clients {
            let name = client.name();
            match Self::inspect(client, name.clone()) {
                Ok(server) => return Ok(Self { clients: clients.clone(), ..server }),
                Err(error) if error.downcast_ref().is_some_and(RedisError::is_io_error) => {
                    errors.push(format!("{name}: {error}"));
                }
                Err(error) => return Err(exit_error(REJECTED, format!("{name}: {error}"))),
            }
        }
        Err(exit_error(UNREACHABLE, format!("cannot connect to {}", errors.join("; "))))
    }

    fn inspect(client: &Connector, name: String) -> anyhow::Result<Self> {
        let mut connection = client.open()?;
        let state = State::new(connection.query(&cmd("INFO"))?);
        match state.field("redis_mode").or_else(|| state.field("server_mode")) {
            // Any node of Gramme serves any key.
            Some("cluster") if !state.is_gramme() => bail!(
                "Redis Cluster is not supported; first copy its keys to a standalone server with \
                 RedisShake or a similar tool"
            ),
            Some("sentinel") => bail!("this is a Sentinel; use the address of its master"),
            _ => {}
        }
        // If `MULTI` were denied later, the commands after it would run separately.
        connection.query::<()>(&cmd("MULTI"))?;
        connection.query::<()>(&cmd("DISCARD"))?;
        let mut limits = None;
        if state.is_gramme() {
            let (_, value_bytes): (String, usize) =
                connection.query(cmd("CONFIG").arg("GET").arg("proto-max-bulk-len"))?;
            let limit = |name: &str| state.number(name).context("unexpected reply to INFO");
            limits = Some(SizeLimits {
                value_bytes,
                collection_bytes: limit("max_collection_bytes")? as usize,
                request_bytes: limit("max_request_bytes")? as usize,
            });
        }
        let mut has_command = |words: &[&str]| {
            let reply = connection.query::<()>(cmd(words[0]).arg(&words[1..]));
            // The arguments are valid, so this code means that the command is unknown. Other failures have their own.
            !reply.is_err_and(|error| error.code() == Some("ERR"))
        };
        let has_absolute_expiry = has_command(&["PEXPIRETIME", PROBE_KEY]);
        // Gramme would count the probe as an unsupported command.
        let has_field_expiry = limits.is_none() && has_command(&["HPTTL", PROBE_KEY, "FIELDS", "1", "f"]);
        let before = local_time_ms();
        let time: Value = connection.query(&cmd("TIME"))?;
        let time = time_ms(&time).context("unexpected reply to TIME")?;
        Ok(Self {
            name,
            clients: Vec::new(),
            run_id: state.field("run_id").map(str::to_owned),
            limits,
            has_absolute_expiry,
            has_field_expiry,
            clock_lead_ms: (time - local_time_ms(), time - before),
        })
    }

    /// Returns `true` if the server is a Gramme cluster.
    #[must_use]
    pub const fn is_gramme(&self) -> bool {
        self.limits.is_some()
    }

    /// Checks that a new connection has reached the same Redis process as the first one.
    ///
    /// Another process would interpret a `SCAN` cursor differently, or might lack keys that were already written.
    /// Neither applies to Gramme.
    pub(crate) fn check_same_process(&self, state: &State) -> anyhow::Result<()> {
        match self.is_gramme() || state.field("run_id") == self.run_id.as_deref() {
            true => Ok(()),
            false => Err(anyhow!("{} has restarted or failed over", self.name)),
        }
    }

    /// Reads the state of each node. Fails if none responds, so that a cluster can have nodes that are down.
    pub(crate) fn observe(&self) -> anyhow::Result<Observation> {
        let mut errors = Vec::new();
        let read =
            |client: &Connector| -> RedisResult<String> { client.open()?.query(cmd("INFO").arg("all")) };
        let states = self.clients.iter().map(|client| {
            read(client)
                .map(State::new)
                .map_err(|error| errors.push(format!("{}: {error}", client.name())))
                .ok()
        });
        let states: Vec<Option<State>> = states.collect();
        if states.iter().all(Option::is_none) {
            return Err(exit_error(UNREACHABLE, format!("cannot read the state of {}", errors.join("; "))));
        }
        Ok(Observation(states))
    }

    /// Waits until all members of a cluster have the writes that the observed nodes accepted before this call. Returns a
    /// doubt if that takes longer than `timeout`.
    ///
    /// A copy reads with the quorums of each database, which need not overlap those of the writes.
    pub(crate) fn wait_for_replication(
        &self,
        observation: &Observation,
        timeout: Duration,
    ) -> Option<String> {
        let started_at = Instant::now();
        let is_replicated = |client: &Connector| -> RedisResult<bool> {
            let elapsed = started_at.elapsed();
            let state = State::new(client.open()?.query(cmd("INFO").arg("lag"))?);
            Ok(state.number("replication_lag_ms").is_some_and(|ms| Duration::from_millis(ms) <= elapsed))
        };
        for (client, state) in self.clients.iter().zip(&observation.0) {
            while state.as_ref().is_some_and(State::is_gramme) {
                let doubt = match is_replicated(client) {
                    Ok(true) => break,
                    Ok(false) => {
                        "other members may lack some of its writes; wait with `gramme status --wait`".into()
                    }
                    Err(error) => format!("cannot read its replication lag: {error}"),
                };
                if started_at.elapsed() >= timeout {
                    return Some(format!("{}: {doubt}", client.name()));
                }
                std::thread::sleep(REPLICATION_POLL_INTERVAL);
            }
        }
        None
    }

    /// Returns the first reason that the server was unfit for `role` when it was observed, if there is one.
    pub(crate) fn doubt(&self, observation: &Observation, role: Role) -> Option<String> {
        observation
            .states()
            .find_map(|state| state.doubt(role))
            .or_else(|| observation.unobserved_writes(role))
            .map(|doubt| format!("{}: {doubt}", self.name))
    }

    /// Observes the server again, and returns the first reason that keys may have been missed or lost since `before`.
    pub(crate) fn doubt_since(&self, before: &Observation, role: Role) -> Option<String> {
        let requested_at = Instant::now();
        let after = match self.observe() {
            Ok(after) => after,
            Err(error) => return Some(error.to_string()),
        };
        let doubt = before.0.iter().zip(&after.0).find_map(|(before, after)| match (before, after) {
            (Some(before), Some(after)) => after.doubt_since(before, role, requested_at),
            (None, Some(after)) => after.doubt(role),
            (_, None) => None,
        });
        doubt.or_else(|| after.unobserved_writes(role)).map(|doubt| format!("{}: {doubt}", self.name))
    }

    /// Returns the number of milliseconds to add to an expiry time of `source`, so that the key expires at the same
    /// moment on this server.
    pub(crate) fn clock_offset_from(&self, source: &Self) -> i64 {
        clock_offset(source.clock_lead_ms, self.clock_lead_ms)
    }
}

/// The state of each node of a server, in the order of their URLs, or `None` for a node that did not respond.
pub(crate) struct Observation(Vec<Option<State>>);

impl Observation {
    /// Returns a doubt if the writes to a cluster matter, and not all of its nodes have responded.
    fn unobserved_writes(&self, role: Role) -> Option<&'static str> {
        let count = |state: &State| {
            Some(state.number("members")? + state.number("unassigned_nodes").unwrap_or_default())
        };
        let nodes = self.states().filter(|state| state.is_gramme()).filter_map(count).max()?;
        let observed: BTreeSet<_> = self.states().map(|state| state.field("run_id")).collect();
        (role == Role::Source && (observed.len() as u64) < nodes).then_some(
            "not all nodes were reached at a Redis port, so writes would go unnoticed; accept them with \
             --allow-writes, or in an export, name each with --via",
        )
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = &State> {
        self.0.iter().flatten()
    }
}

/// Returns the offset between two clocks, or 0 if the measurements do not show that it exceeds the tolerance.
fn clock_offset(source: (i64, i64), destination: (i64, i64)) -> i64 {
    let lowest = destination.0 - source.1;
    let highest = destination.1 - source.0;
    if lowest > CLOCK_TOLERANCE_MS || highest < -CLOCK_TOLERANCE_MS { lowest.midpoint(highest) } else { 0 }
}

fn local_time_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_millis() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_measurable_clock_offsets_are_applied() {
        assert_eq!(clock_offset((-1, 1), (40, 42)), 0);
        assert_eq!(clock_offset((-400, 400), (300, 302)), 0);
        assert_eq!(clock_offset((59_999, 60_001), (-1, 1)), -60_000);
    }

    #[test]
    fn failure_to_read_lag_is_not_reported_as_lag() {
        let address = Address::new("redis://127.0.0.1:1");
        let server = Server {
            name: String::new(),
            clients: vec![address.client(&address.urls[0]).expect("a valid URL")],
            run_id: None,
            limits: None,
            has_absolute_expiry: true,
            has_field_expiry: false,
            clock_lead_ms: (0, 0),
        };
        let observation = Observation(vec![Some(State::new("gramme_version:1".to_owned()))]);
        let doubt = server.wait_for_replication(&observation, Duration::ZERO).expect("a doubt");
        assert!(doubt.starts_with("127.0.0.1:1: cannot read its replication lag: "), "{doubt}");
    }

    #[test]
    fn url_selects_database_only_if_it_has_path() {
        let databases = ["redis://h", "redis://h/", "redis://h/0"].map(|url| Address::new(url).database());
        assert_eq!(databases, [None, None, Some(0)]);
    }

    #[test]
    fn errors_do_not_contain_password() {
        for url in ["redis://:hunter2@127.0.0.1:1", "redis://:hunter2@h:port", "http://:hunter2@h"] {
            let error = Server::connect(&Address::new(url)).err().expect("no server");
            assert!(!format!("{error:#}").contains("hunter2"), "{error:#}");
        }
    }
}
