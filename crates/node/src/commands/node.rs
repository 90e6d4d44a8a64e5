//! `gramme node`: runs one node.

use crate::operator::operator_key;
use crate::cut::PARENT;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gramme_replica::{ClientRequest, LEAF_BITS};
use gramme_storage::{EngineError, OpenError, Options, Store};
use gramme_transport::{Endpoint, TlsServer};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::about::About;
use crate::certificates::{self, Keeper};
use crate::cli::NodeArgs;
use crate::joining::client as join;
use crate::config::Config;
use crate::cut::Cut;
use crate::driver::{self, Ended};
use crate::exit::{REFUSED, USAGE, failure};
use crate::founding::{LOST, has_store, holds_something, make_private, wait_until_settled};
use crate::interfaces::connections::{Connections, places, raise_limit};
use crate::interfaces::threads::Threads;
use crate::interfaces::{http, redis, sockets};
use crate::joining::door;
use crate::logging;
use crate::operator::Operator;
use crate::ring_file::write_private;

const PARENT_CHECK: Duration = Duration::from_millis(200);

pub(crate) fn run(args: &NodeArgs) -> anyhow::Result<()> {
    let mut overrides = Vec::new();
    for set in &args.set {
        let Some((name, value)) = set.split_once('=') else {
            return Err(failure(USAGE, format!("--set {set}: expected KEY=VALUE")));
        };
        overrides.push((name.to_owned(), value.to_owned()));
    }
    if !args.peers.is_empty() {
        overrides.push(("peers".to_owned(), args.peers.join(" ")));
    }
    if args.insecure_http {
        overrides.push(("insecure_http".to_owned(), "true".to_owned()));
    }
    let config = Config::load(&args.config, &overrides, |name| std::env::var(name).ok());
    let mut config = config.map_err(|errors| failure(USAGE, errors.to_string()))?;
    if args.apart && crate::removal::check(&config.ring).is_ok() {
        return Err(failure(
            USAGE,
            "--apart is for a node that has ended since it was given up; start this one without it",
        ));
    }
    config.is_apart = args.apart;
    // As the replica does, so that the log and the threads for clients agree with it.
    config.lanes = 1 << config.lanes.ilog2();
    logging::start(config.log_format, &config.log)?;
    if let Some(token) = &config.join {
        join::when_told(&config, token)?;
    }
    if !config.ring.exists() {
        let ring = config.ring.display();
        let what = match has_store(&config.data_dir) {
            true => format!("the node has data, but {ring} is missing: restore that file from a copy"),
            false => format!(
                "this node belongs to no cluster (there is no {ring}): found one with `gramme init`, or join one with `gramme join`"
            ),
        };
        return Err(failure(REFUSED, what));
    }
    wait_until_settled(&config);
    // Nobody is there to say so in a container, and a crash while it joined may have left a node without a store.
    if args.lost_disk || config.join.is_some() && !has_store(&config.data_dir) {
        begin_empty(&config)?;
    }
    raise_limit();
    let keeper = Keeper::new(&config);
    let driver = driver::start(&config).map_err(|error| say_what_to_do(error, &config))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let threads = Arc::new(Threads::start(config.lanes)?);
    let served = runtime.block_on(serve(&config, keeper, driver, threads));
    drop(runtime);
    match served {
        Err(error) if matches!(error.downcast_ref(), Some(Ended::Ailing(_))) => Err(begin_anew(&error)),
        served => served,
    }
}

/// Starts the program again in the same process, so that no supervisor is needed for it. Only returns if that fails.
fn begin_anew(why: &anyhow::Error) -> anyhow::Error {
    tracing::error!("{why:#}");
    logging::flush();
    // After an upgrade there is another program, or none, at the path. Linux still has the one that is running.
    let program = std::env::current_exe();
    let program = program.map(|path| if path.exists() { path } else { "/proc/self/exe".into() });
    let arguments = std::env::args_os().skip(1).filter(|argument| argument != "--lost-disk");
    let name = std::env::args_os().next().unwrap_or_else(|| "gramme".into());
    program.map_or_else(Into::into, |program| Command::new(program).arg0(name).args(arguments).exec().into())
}

/// Creates an empty store for `--lost-disk`. The other nodes remember which data this node had, so the node does not count
/// towards quorums until it has all of it again.
fn begin_empty(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.display();
    // If only the store's identity is damaged, the remaining files may be the last copy of the data.
    if holds_something(&config.data_dir)? {
        let what = format!(
            "{path} is not empty. If you do not need its files, move them away and run this command again"
        );
        return Err(failure(USAGE, what));
    }
    if !has_store(&config.data_dir) {
        // Write the marker first: a store without it looks like a new node's, which may serve at once.
        make_private(&config.data_dir)?;
        write_private(
            &config.data_dir.join(LOST),
            b"This directory takes the place of one that was lost.\n",
        )?;
    }
    let made = Store::create(&config.data_dir, rand::random(), &Options::new(config.engine, LEAF_BITS));
    match made {
        Err(OpenError::Exists(_)) => {
            let what =
                "start the node without --lost-disk, or move the directory away first if it is damaged";
            Err(failure(USAGE, format!("{path} contains a store; {what}")))
        }
        made => Ok(made?),
    }
}

fn say_what_to_do(error: anyhow::Error, config: &Config) -> anyhow::Error {
    match error.downcast_ref::<OpenError>() {
        Some(OpenError::Missing(_)) => {
            let hint = "if the disk was lost, --lost-disk starts with an empty store, and the other nodes restore the data";
            failure(REFUSED, format!("{error}; {hint}"))
        }
        Some(OpenError::Damaged { .. } | OpenError::Engine(EngineError { is_damage: true, .. })) => {
            let path = config.data_dir.display();
            failure(
                REFUSED,
                format!(
                    "cannot open the store in {path}: {error}. Restore the directory from a copy, or move it away and start the \
                     node with --lost-disk"
                ),
            )
        }
        _ => error,
    }
}

/// Serves HTTP and Redis clients until `stop` is dropped.
fn listen(
    config: &Config,
    driver: &driver::Driver,
    tls: Option<&Arc<TlsServer>>,
    threads: &Arc<Threads>,
    stop: &watch::Sender<()>,
) -> anyhow::Result<JoinSet<()>> {
    let (listener, mut serving) = (sockets::bind("http", config.http)?, JoinSet::new());
    let (handle, shared) = (driver.handle.clone(), &driver.handle.shared);
    let connections = Connections::new(places(shared.room.total()), Arc::clone(&shared.http_connections));
    let clients = (connections, Arc::clone(threads));
    let stopped = |mut stop: watch::Receiver<()>| async move { stop.changed().await.unwrap_or(()) };
    if let Some(address) = config.redis {
        let (listener, tls) = (sockets::bind("redis", address)?, tls.filter(|_| config.redis_tls).cloned());
        let server = Arc::new(redis::Server::new(handle.clone(), config));
        serving.spawn(redis::serve(listener, tls, server, clients.clone(), stopped(stop.subscribe())));
    }
    let (http, quic, redis) =
        (listener.local_addr()?, driver.address()?, config.redis.map(tracing::field::display));
    tracing::info!(name = %config.name, %http, %quic, redis, lanes = config.lanes, "serving");
    let served = http::Served {
        handle,
        guard: Arc::new(http::Guard::new(config)),
        is_open: config.insecure_http,
        peer: config.http.ip(),
        is_local: false,
        operator: Arc::new(Operator::new(operator_key(config)?)),
    };
    let tls = tls.filter(|_| config.http_tls).cloned();
    serving.spawn(http::serve(listener, tls, served, clients, stopped(stop.subscribe())));
    Ok(serving)
}

async fn serve(
    config: &Config,
    mut keeper: Keeper,
    mut driver: driver::Driver,
    threads: Arc<Threads>,
) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let tls =
        (config.http_tls || config.redis_tls).then(|| certificates::https(config)).transpose()?.map(Arc::new);
    let stop = watch::Sender::new(());
    let mut serving = match listen(config, &driver, tls.as_ref(), &threads, &stop) {
        Ok(serving) => serving,
        Err(error) => return driver.stop().and(Err(error)),
    };
    let (newcomer, newcomers) = mpsc::channel(door::QUEUE);
    driver.open_door(newcomer)?;
    tokio::spawn(door::answer(newcomers, driver.handle.clone(), config.clone()));
    let expires = certificates::until(config).unwrap_or(0);
    driver.handle.shared.certificate_expires.store(expires, Ordering::Relaxed);
    let mut look = tokio::time::interval(certificates::LOOK);
    let orphaned = follow_dev(driver.endpoint.clone(), config.quic);
    tokio::pin!(orphaned);
    loop {
        tokio::select! {
            _ = interrupt.recv() => tracing::info!("interrupted; shutting down"),
            _ = terminate.recv() => tracing::info!("received SIGTERM; shutting down"),
            _ = hangup.recv() => {
                renew(config, &driver, tls.as_deref());
                continue;
            }
            _ = look.tick() => {
                let shared = Arc::clone(&driver.handle.shared);
                shared.history.note(Instant::now(), &shared.figures().replica);
                // This thread accepts connections, the others answer.
                let threads = Arc::clone(&threads);
                tokio::spawn(async move {
                    threads.come_round().await;
                    shared.note_serving();
                });
                if keeper.look(config) {
                    renew(config, &driver, tls.as_deref());
                }
                continue;
            }
            () = &mut orphaned => tracing::warn!("gramme dev has exited; shutting down"),
            // `stop` says why.
            _ = &mut driver.ended => {}
        }
        break;
    }
    drop(stop);
    // Requests in progress still need the driver.
    while serving.join_next().await.is_some() {}
    driver.stop()?;
    tracing::info!("stopped; all data is on disk");
    logging::flush();
    Ok(())
}

/// Reloads all certificates, and tells the other nodes until when they are valid.
fn renew(config: &Config, driver: &driver::Driver, https: Option<&TlsServer>) {
    driver.renew(config);
    let (handle, about) = (driver.handle.clone(), About::this(config));
    handle.shared.certificate_expires.store(about.until, Ordering::Relaxed);
    tokio::spawn(async move { handle.ask(ClientRequest::Describe(about.to_details())).await });
    if let Some(https) = https
        && let Err(error) = certificates::renew_https(config, https)
    {
        tracing::error!("cannot reload the certificate for HTTPS; still using the old one: {error:#}");
    }
}

/// Follows the cuts of the `gramme dev` that started this process, and resolves when it has exited. Never resolves for other nodes.
async fn follow_dev(endpoint: Endpoint, quic: SocketAddr) {
    let parent = std::env::var(PARENT).ok().and_then(|parent| parent.parse::<u32>().ok());
    let Some(parent) = parent else { return std::future::pending().await };
    while std::os::unix::process::parent_id() == parent {
        endpoint.block(Cut::present().beyond(quic));
        tokio::time::sleep(PARENT_CHECK).await;
    }
}
