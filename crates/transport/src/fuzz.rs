//! Entry point for the fuzzer `fuzz/targets/transport.rs`. Not used by the crate itself.
use crate::frame::Decoder;

/// Fuzzes the frame decoder by feeding it a byte stream in chunks of any size. Decoded frames must encode to
/// the same bytes.
pub fn frames(input: &[u8]) {
    let mut decoder = Decoder::new(1 << 16);
    let mut frames = Vec::new();
    let mut out = Vec::new();
    let piece = usize::from(input.first().copied().unwrap_or(0)) + 1;
    let is_valid = input.chunks(piece).all(|piece| decoder.feed(piece, &mut frames).is_ok());
    for frame in &frames {
        frame.encode(&mut out);
    }
    assert!(!is_valid || input.starts_with(&out));
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Replays the fuzzer's corpus as an ordinary test.
    #[test]
    fn fuzz_corpus_does_not_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/transport");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::frames(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
