//! The in-memory storage engine.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Engine, EngineError, EngineOp, ScanRange, Visit};

/// A non-persistent engine that keeps its rows in an ordered map behind a lock.
#[derive(Debug, Default)]
pub(crate) struct MemoryEngine {
    rows: RwLock<BTreeMap<Vec<u8>, Bytes>>,
}

impl Engine for MemoryEngine {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.rows.read().get(key).cloned())
    }

    fn apply(&self, ops: Vec<EngineOp>) -> Result<(), EngineError> {
        let mut rows = self.rows.write();
        for op in ops {
            match op {
                EngineOp::Put(key, value) => rows.insert(key, value.into()),
                EngineOp::Remove(key) => rows.remove(&key),
            };
        }
        Ok(())
    }

    fn write_space(&self, _: u64) -> u64 {
        0
    }

    fn scan(&self, range: ScanRange<'_>, visit: Visit<'_>) -> Result<(), EngineError> {
        let rows = self.rows.read();
        let mut rows = rows.range::<[u8], _>(range.bounds());
        while let Some((key, value)) = range.next(&mut rows)
            && visit(key, Some(value.clone()))
        {}
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn is_persistent(&self) -> bool {
        false
    }
}
