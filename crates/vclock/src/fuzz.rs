//! Entry points for the fuzz target `fuzz/targets/vclock.rs`. Not part of the crate's API.
use alloc::vec::Vec;

use crate::{Context, SeenSet};

/// A fuzz check that arbitrary input either fails to decode as a causal context or a set of seen writes, or
/// re-encodes to the same bytes.
pub fn clocks(input: &[u8]) {
    let mut rest = input;
    if let Ok(context) = Context::decode(&mut rest) {
        let mut out = Vec::new();
        context.encode(&mut out);
        assert_eq!(out, input[..input.len() - rest.len()]);
    }
    let mut rest = input;
    if let Ok(seen) = SeenSet::decode(&mut rest) {
        let mut out = Vec::new();
        seen.encode(&mut out);
        assert_eq!(out, input[..input.len() - rest.len()]);
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Runs the saved fuzzing corpus as a regression test.
    #[test]
    fn fuzz_corpus_does_not_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/vclock");
        for entry in std::fs::read_dir(corpus).expect("read corpus directory") {
            super::clocks(
                &std::fs::read(entry.expect("read directory entry").path()).expect("read corpus file"),
            );
        }
    }
}
