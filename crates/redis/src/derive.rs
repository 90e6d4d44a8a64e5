//! Runs the commands that compute their writes or their reply from several keys, such as `RENAME` and `ZUNIONSTORE`.

use std::sync::Arc;

use futures_util::future::join_all;
use gramme_object::{Command, Key, Projection, VisibleObject};
use gramme_quorum::PutError;
use gramme_redis_data::derived::Source;
use gramme_redis_data::{SetOperation, projection_of_candidates};
use gramme_runtime::requests::RequestError;

use crate::error::{Outcome, from_request_error};
use crate::executor::Executor;
use crate::locks::LockRequest;
use crate::memory::STEP_BYTES;
use crate::plan::{Derived, Effect, Entry};

/// The maximum number of sources that are read together. Their memory is reserved only when they have arrived.
const MAX_CONCURRENT_SOURCES: usize = 8;

impl Executor<'_> {
    /// Fails if the data that a command copies between keys may have been deleted at the other owners.
    pub(crate) fn check_can_copy(&self) -> Outcome<()> {
        if self.handle.shared.client_routes().is_some_and(|routes| routes.forbids_copies) {
            return Err(from_request_error(&RequestError::Put(PutError::UnverifiedValue)));
        }
        Ok(())
    }

    /// Runs a command, and locks its keys unless its transaction or script has done so.
    pub(crate) async fn derive(&mut self, derived: &Arc<Derived>) -> Outcome {
        if self.locks.is_some() {
            return self.read_and_write(derived).await;
        }
        if derived.destinations.is_empty() && !derived.keys().any(Key::is_strict) {
            let attempt = self.start_snapshot();
            let outcome = self.read_and_write(derived).await;
            if self.end_snapshot(attempt) {
                return outcome;
            }
        }
        let mut request = LockRequest::default();
        request.add_derived(derived);
        self.lock(request).await?;
        let outcome = self.read_and_write(derived).await;
        self.commit().await.and(outcome)
    }

    async fn read_and_write(&mut self, derived: &Arc<Derived>) -> Outcome {
        let Effect { writes, reply } = self.compute(derived).await?;
        let by_key = derived.destinations.iter().zip(writes);
        let by_key = by_key.map(|(key, commands)| commands.into_iter().map(|command| (key.clone(), command)));
        if self.is_in_program() {
            self.write_all(by_key.flatten().collect()).await?;
        } else {
            // A source loses its data only after the destination has stored it.
            for writes in by_key {
                self.write_all(writes.collect()).await?;
            }
        }
        Ok(reply)
    }

    /// Reads the sources of a command, and returns its effect without applying it.
    pub(crate) async fn compute(&mut self, derived: &Arc<Derived>) -> Outcome<Effect> {
        if !derived.destinations.is_empty() {
            self.check_can_copy()?;
        }
        let entries = match derived.set_operation() {
            Some(operation) => self.read_sets(&derived.sources, operation).await?,
            None => self.read_sources(&derived.sources).await?,
        };
        let source_bytes: usize = entries.iter().flatten().map(Entry::collection_bytes).sum();
        loop {
            let derived = Arc::clone(derived);
            let entries = entries.clone();
            let work = move || -> Outcome<(Effect, usize)> {
                let effect = derived.run(&entries.iter().map(Option::as_ref).collect::<Vec<_>>())?;
                let bytes =
                    effect.reply.size() + effect.writes.iter().flatten().map(Command::size).sum::<usize>();
                Ok((effect, bytes))
            };
            let (effect, bytes) = self.handle.shared.offload.run(source_bytes, work).await?;
            if let Some(effect) = self.reserve_or_wait(bytes, effect).await? {
                return Ok(effect);
            }
        }
    }

    /// Reads as much of each source as `operation` needs. The first read of each key has its length, and all of a small set.
    async fn read_sets(
        &mut self,
        sources: &[Source],
        operation: SetOperation,
    ) -> Outcome<Vec<Option<Entry>>> {
        let source = |at: usize, projection: Option<&Projection>| Source {
            key: sources[at].key.clone(),
            projection: projection.cloned(),
        };
        let length = Projection { needs_length: true, ..Projection::default() };
        let lengths: Vec<_> = (0..sources.len()).map(|at| source(at, Some(&length))).collect();
        let mut entries = self.read_sources(&lengths).await?;
        let is_excerpt = |entry: &Option<Entry>| entry.as_ref().is_some_and(|entry| !entry.is_fetched_whole);

        let candidates = operation.candidates(entries.iter().map(Option::as_ref));
        if let Some(at) = candidates.filter(|at| is_excerpt(&entries[*at])) {
            entries[at] = self.read_sources(&[source(at, None)]).await?.remove(0);
        }
        let projection = candidates.and_then(|at| projection_of_candidates(entries[at].as_ref()));
        let positions: Vec<usize> = (0..sources.len()).filter(|at| is_excerpt(&entries[*at])).collect();
        let others: Vec<_> = positions.iter().map(|at| source(*at, projection.as_ref())).collect();
        for (at, entry) in positions.into_iter().zip(self.read_sources(&others).await?) {
            entries[at] = entry;
        }
        Ok(entries)
    }

    /// Reads the values of some keys, and reserves memory for them until the reply is sent.
    async fn read_sources(&mut self, mut sources: &[Source]) -> Outcome<Vec<Option<Entry>>> {
        let mut entries = Vec::with_capacity(sources.len());
        while !sources.is_empty() {
            // Whole values can be large, and only one request can begin a key's private copy.
            let is_small = |(at, source): &(usize, &Source)| {
                source.projection.is_some() && sources[..*at].iter().all(|earlier| earlier.key != source.key)
            };
            let count =
                sources.iter().enumerate().take(MAX_CONCURRENT_SOURCES).take_while(is_small).count().max(1);
            let reads =
                sources[..count].iter().map(|source| self.get(&source.key, source.projection.as_ref()));
            for found in join_all(reads).await {
                let object = found.map_err(|failed| self.fail(&sources[0].key, &failed))?.object;
                let Some(entry) = self.reserve_entry(object).await? else { break };
                entries.push(entry);
                sources = &sources[1..];
            }
        }
        Ok(entries)
    }

    /// Returns the entry of a key, or `None` if it had to wait for memory and must be read again.
    async fn reserve_entry(&mut self, object: VisibleObject) -> Outcome<Option<Option<Entry>>> {
        let Some(object) = self.reserve_or_wait(STEP_BYTES + object.size(), object).await? else {
            return Ok(None);
        };
        let bytes = object.collection_bytes();
        Ok(Some(self.handle.shared.offload.run(bytes, move || Entry::from_object(&object)).await))
    }
}
