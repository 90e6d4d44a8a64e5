//! Submits jobs to the node's script threads, and counts those that reach the time limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gramme_object::{Command, MutationError, ScriptClient};
use gramme_quorum::{DEFAULT_TIMEOUT_MS, PutError};
use tokio::sync::oneshot;

use crate::server::Server;

pub(super) type Attempt<'a> = crate::scripts::threads::Attempt<'a, Server>;

/// Returns the client that is charged for a job, whose commands may come from several clients of one key.
pub(super) fn client_of(commands: &[Command]) -> ScriptClient {
    let client =
        |command: &Command| if let Command::Script(script) = command { Some(script.client) } else { None };
    commands.iter().find_map(client).unwrap_or_default()
}

/// Runs `work` on a script thread, and passes its result to `done`. `work` may run twice.
///
/// Drops `done` without calling it if the queue is full, the deadline passes, or `work` panics.
pub(super) fn submit<T: 'static>(
    server: &Arc<Server>,
    client: ScriptClient,
    deadline: Instant,
    work: impl FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
    done: impl FnOnce(Result<T, MutationError>) + Send + 'static,
) {
    server
        .scripts
        .threads
        .submit(server, client, deadline, work, move |server, result| done(count_timeout(server, result)));
}

fn count_timeout<T>(server: &Server, result: Result<T, MutationError>) -> Result<T, MutationError> {
    if matches!(result, Err(MutationError::ScriptTimeout { .. })) {
        server.handle.shared.metrics.record_script_timeout();
    }
    result
}

/// Runs `work` once on a thread that it may block. It starts before the result is awaited.
pub(super) fn start_blocking<T, W>(
    server: &Arc<Server>,
    client: ScriptClient,
    work: W,
) -> impl Future<Output = Result<T, PutError>> + use<T, W>
where
    T: Send + 'static,
    W: FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    let done = move |server: &Server, result| drop(sender.send(count_timeout(server, result)));
    server.scripts.threads.submit_blocking(server, client, default_deadline(), work, done);
    receive(receiver)
}

fn default_deadline() -> Instant {
    Instant::now() + Duration::from_millis(DEFAULT_TIMEOUT_MS.into())
}

async fn receive<T>(receiver: oneshot::Receiver<Result<T, MutationError>>) -> Result<T, PutError> {
    receiver.await.map_err(|_| PutError::Overloaded)?.map_err(PutError::Rejected)
}

/// Runs `work` on a script thread, and waits for its result. `work` may run twice.
pub(super) async fn run<T: Send + 'static>(
    server: &Arc<Server>,
    client: ScriptClient,
    work: impl FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
) -> Result<T, PutError> {
    let (sender, receiver) = oneshot::channel();
    submit(server, client, default_deadline(), work, move |result| drop(sender.send(result)));
    receive(receiver).await
}
