//! Entry point of the fuzzer `fuzz/targets/config.rs`.

/// Fuzzing entry point that parses `input` as a configuration file and as a ring file.
pub fn files(input: &[u8]) {
    if let Ok(text) = std::str::from_utf8(input) {
        crate::config::fuzz(text);
    }
    crate::ring_file::fuzz(input);
}

#[cfg(test)]
mod tests {
    #[test]
    fn fuzz_corpus_causes_no_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/config");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::files(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
