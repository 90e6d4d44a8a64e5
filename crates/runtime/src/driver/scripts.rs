//! Passes scripts and large writes from the workers to the threads that run them, and their results back.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use gramme_object::{CrdtOutcome, Key};
use gramme_quorum::PutError;
use gramme_step::{Input, RequestId, ScriptJob, ScriptResult};
use tokio::sync::mpsc::UnboundedSender;

use super::handle::Shared;
use super::worker::WorkerMessage;

/// Starts a job whose result goes to `worker`. A job without scripts bypasses the script threads and their limits.
pub(super) fn submit(shared: &Arc<Shared>, job: ScriptJob, worker: UnboundedSender<WorkerMessage>) {
    let completion = ScriptCompletion { put: job.put, key: job.key.clone(), outcome: None, worker };
    if job.mutation.has_scripts() {
        if let Some(runner) = shared.script_runner.get().and_then(Weak::upgrade) {
            runner.submit(job, completion);
        }
        return;
    }
    let ScriptJob { ttl_us, mutation, write, .. } = job;
    let deadline = Instant::now() + Duration::from_micros(ttl_us);
    let work = move || {
        if Instant::now() < deadline {
            let outcome = write.run_all(&mutation, |_, _| unreachable!("the write has no scripts"));
            completion.send(outcome.map_err(PutError::Rejected));
        }
    };
    let shared = Arc::clone(shared);
    tokio::spawn(async move { shared.write_offload.spawn(work).await });
}

/// An interpreter that runs scripts outside the worker threads.
pub trait ScriptRunner: Send + Sync {
    /// Queues a job. Must not block.
    fn submit(self: Arc<Self>, job: ScriptJob, completion: ScriptCompletion);
}

/// Returns the result of a [`ScriptJob`] to its shard, which keeps the key locked until then.
///
/// Dropping it without a result reports [`PutError::Overloaded`].
pub struct ScriptCompletion {
    put: RequestId,
    key: Key,
    outcome: Option<Result<CrdtOutcome, PutError>>,
    worker: UnboundedSender<WorkerMessage>,
}

impl ScriptCompletion {
    /// Sends the job's result.
    pub fn send(mut self, outcome: Result<CrdtOutcome, PutError>) {
        self.outcome = Some(outcome);
    }
}

impl Drop for ScriptCompletion {
    fn drop(&mut self) {
        let outcome = self.outcome.take().unwrap_or(Err(PutError::Overloaded));
        let result = ScriptResult { put: self.put, key: self.key.clone(), outcome };
        // If the worker has exited, the node is stopping.
        let _ = self.worker.send(WorkerMessage::Input(Input::ScriptsFinished(Box::new(result))));
    }
}
