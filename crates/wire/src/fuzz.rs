//! Entry point for the fuzzer `fuzz/targets/wire.rs`. Not part of the crate's API.
use bytes::Bytes;
use gramme_base::ClusterVersion;

use crate::{ClientMessage, JoinMessage, PeerMessage};

/// A fuzzing entry point that decodes arbitrary input as peer, join and client messages, and checks that any
/// decoded message survives a round trip.
pub fn messages(input: &[u8]) {
    let Some((number, body)) = input.split_first() else { return };
    let body = Bytes::copy_from_slice(body);
    if let Ok(message) = PeerMessage::decode(u16::from(*number), body.clone(), ClusterVersion::TEST_NEXT) {
        let mut out = Vec::new();
        message.encode(&mut out);
        assert_eq!(
            PeerMessage::decode(u16::from(*number), out.into(), ClusterVersion::TEST_NEXT),
            Ok(message)
        );
    }
    if let Ok(message) = JoinMessage::decode(u16::from(*number), body.clone(), ClusterVersion::TEST_NEXT) {
        assert_eq!(JoinMessage::from_bytes(message.to_bytes(), ClusterVersion::TEST_NEXT), Ok(message));
    }
    if let Ok(message) = ClientMessage::decode(u16::from(*number), body.clone(), ClusterVersion::TEST_NEXT) {
        let mut out = Vec::new();
        message.encode(&mut out);
        assert_eq!(
            ClientMessage::decode(u16::from(*number), out.into(), ClusterVersion::TEST_NEXT),
            Ok(message)
        );
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Replays the fuzzer's corpus as an ordinary test.
    #[test]
    fn fuzz_corpus_causes_no_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/wire");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::messages(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
