//! The in-memory storage engine.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Engine, EngineError, EngineOp};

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

    fn range_rev(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError> {
        let rows = self.rows.read();
        rows.range(from.to_vec()..to.to_vec()).rev().all(|(key, value)| visit(key, value.clone()));
        Ok(())
    }

    fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), EngineError> {
        let rows = self.rows.read();
        let rows = rows.range(from.to_vec()..);
        for (key, value) in rows.take_while(|(key, _)| to.is_none_or(|to| key.as_slice() < to)) {
            if !visit(key, value.clone()) {
                break;
            }
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn is_persistent(&self) -> bool {
        false
    }
}
