#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use gramme_cli::{NodeArgs, logging};
use gramme_config::config::Config;
use gramme_config::environment::unknown_variables;
use gramme_config::exit::{USAGE, exit_error};
use gramme_server::server::{Control, Server, StartOptions, files_to_discard, is_reopen_request};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// The global allocator, mimalloc.
///
/// A node allocates and frees objects on different threads for months. The system allocator is slow at this
/// workload and fragments memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // The allocator requests transparent huge pages, and a thread that faults one in can stall for tens of
    // milliseconds. Unlike the allocator's build options, this call does not depend on how the binary was
    // built, and also overrides a host's `always` setting. It applies to existing mappings, except for the
    // few pages that were touched before `main`. Child processes inherit it. A failure only adds latency.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    gramme_cli::main(env!("BUILD_VERSION"), run_node)
}

/// Runs `gramme node` until a signal stops it.
fn run_node(args: &NodeArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // By default, SIGHUP ends the process, and systemd does not restart it. The other signals should end a startup.
    let hangup = runtime.block_on(async { signal(SignalKind::hangup()) })?;
    let unknown = unknown_variables();
    // A misspelled variable may explain a configuration error, and the logger needs the configuration.
    let config = load_config(args).inspect_err(|_| {
        for variable in &unknown {
            eprintln!("gramme: {variable}");
        }
    })?;
    logging::start(config.log_format, &config.log_level)?;
    for variable in &unknown {
        tracing::warn!("{variable}");
    }
    let server = Server::open(config, StartOptions { lost_disk: args.lost_disk, blocked: None })?;
    let result = runtime.block_on(async { server.serve(forward_signals(hangup)?, || ()).await });
    // Dropping the runtime would wait for its blocking tasks, which may wait for a hung disk.
    runtime.shutdown_background();
    logging::flush();
    match result {
        Err(error) if is_reopen_request(&error) => Err(restart_process(&error)),
        result => result,
    }
}

/// Loads the configuration, with the command line's overrides.
fn load_config(args: &NodeArgs) -> anyhow::Result<Config> {
    let mut overrides = Vec::new();
    for set in &args.set {
        let Some((name, value)) = set.split_once('=') else {
            return Err(exit_error(USAGE, format!("--set {set}: expected KEY=VALUE")));
        };
        overrides.push((name.to_owned(), value.to_owned()));
    }
    if !args.seeds.is_empty() {
        overrides.push(("seeds".to_owned(), args.seeds.join(" ")));
    }
    if args.insecure_http {
        overrides.push(("insecure_http".to_owned(), "true".to_owned()));
    }
    let config = Config::load(&args.config, &overrides, |name| std::env::var(name).ok());
    let mut config = config.map_err(|errors| exit_error(USAGE, errors.to_string()))?;
    if args.rescue && gramme_config::removal::check(&config.ring_file).is_ok() {
        return Err(exit_error(
            USAGE,
            "--rescue is only for a node that exited because it was force-removed; start this node \
             without --rescue",
        ));
    }
    config.is_rescue_mode = args.rescue;
    config.discard_unreadable = if args.discard_unreadable {
        vec![config.data_dir.clone()]
    } else {
        args.discard_unreadable_file.clone()
    };
    Ok(config)
}

/// Installs the remaining signal handlers, and translates signals into requests to the server.
fn forward_signals(mut hangup: Signal) -> std::io::Result<mpsc::Receiver<Control>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (sender, controls) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let control = tokio::select! {
                _ = interrupt.recv() => Control::Stop("interrupted"),
                _ = terminate.recv() => Control::Stop("received SIGTERM"),
                _ = hangup.recv() => Control::ReloadCertificates,
            };
            if sender.send(control).await.is_err() {
                return;
            }
        }
    });
    Ok(controls)
}

/// Restarts the node by replacing the process with `exec`, so that no supervisor is needed. Returns only on
/// failure.
fn restart_process(cause: &anyhow::Error) -> anyhow::Error {
    tracing::error!("{cause:#}");
    logging::flush();
    // An upgrade may have replaced or deleted the binary. Linux keeps the running one at `/proc/self/exe`.
    let binary = std::env::current_exe();
    let binary = binary.map(|path| if path.exists() { path } else { "/proc/self/exe".into() });
    let is_for_one_start = |argument: &OsString| {
        argument == "--lost-disk" || argument.to_string_lossy().starts_with("--discard-unreadable")
    };
    let discarded = files_to_discard(cause)
        .iter()
        .map(|file| OsString::from_iter(["--discard-unreadable-file=".as_ref(), file.as_os_str()]));
    let arguments =
        std::env::args_os().skip(1).filter(|argument| !is_for_one_start(argument)).chain(discarded);
    let name = std::env::args_os().next().unwrap_or_else(|| "gramme".into());
    binary.map_or_else(Into::into, |binary| Command::new(binary).arg0(name).args(arguments).exec().into())
}
