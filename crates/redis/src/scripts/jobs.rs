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
    server.scripts.threads.submit(server, client, deadline, work, move |server, result| {
        if matches!(result, Err(MutationError::ScriptTimeout { .. })) {
            server.handle.shared.metrics.record_script_timeout();
        }
        done(result);
    });
}

/// Runs `work` on a script thread, and waits for its result. `work` may run twice.
pub(super) async fn run<T: Send + 'static>(
    server: &Arc<Server>,
    client: ScriptClient,
    work: impl FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
) -> Result<T, PutError> {
    let (sender, receiver) = oneshot::channel();
    let deadline = Instant::now() + Duration::from_millis(DEFAULT_TIMEOUT_MS.into());
    submit(server, client, deadline, work, move |result| drop(sender.send(result)));
    receiver.await.map_err(|_| PutError::Overloaded)?.map_err(PutError::Rejected)
}
