//! Passes scripts from the workers to the threads that run them, and their results back.

use std::sync::Arc;

use gramme_object::{CrdtOutcome, Key};
use gramme_quorum::PutError;
use gramme_step::{Input, RequestId, ScriptJob, ScriptResult};
use tokio::sync::mpsc::UnboundedSender;

use super::worker::WorkerMessage;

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
    pub(super) fn new(job: &ScriptJob, worker: UnboundedSender<WorkerMessage>) -> Self {
        Self { put: job.put, key: job.key.clone(), outcome: None, worker }
    }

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
