//! What a node says of itself to people: its name, where its HTTP is, and its version. Gossip carries it.

use gramme_base::{Codec, structs};
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_gossip::MAX_METADATA_BYTES;

/// What people call a node by.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: String,
    /// The address for HTTP.
    pub http: String,
    pub version: String,
    /// When the first of its certificates expires, in seconds since 1970. 0 if that is unknown.
    pub cert_expires_at: u64,
}

structs! { NodeInfo { name: String, http: String, version: String, cert_expires_at: u64 } }

impl NodeInfo {
    pub fn from_config(config: &Config) -> Self {
        let port = config.http_addr.port();
        let advertised = config.advertise_addr.iter().flatten().find_map(|address| address.rsplit_once(':'));
        let http = match advertised {
            Some((host, _)) if config.http_addr.ip().is_unspecified() => format!("{host}:{port}"),
            _ => config.http_addr.to_string(),
        };
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self {
            name: config.name.clone(),
            http,
            version,
            cert_expires_at: certificates::not_after(config).unwrap_or(0),
        }
    }

    pub fn to_metadata(&self) -> bytes::Bytes {
        let metadata = self.to_bytes();
        // Longer ones would not be passed on. Names are short, but an address may have 256 bytes.
        if metadata.len() > MAX_METADATA_BYTES { bytes::Bytes::new() } else { metadata }
    }

    /// Nothing is known of a node that was never heard. A later version may say more.
    pub fn from_metadata(mut metadata: bytes::Bytes) -> Self {
        Self::decode_from(&mut metadata).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that nodes send each other.
    #[test]
    fn encoding_matches_golden_bytes() {
        let node_info =
            NodeInfo { name: "n1".into(), http: "h:1".into(), version: "0.1.0".into(), cert_expires_at: 7 };
        let bytes = node_info.to_metadata();
        assert_eq!(&bytes[..], b"\x02\0\0\0n1\x03\0\0\0h:1\x05\0\0\x000.1.0\x07\0\0\0\0\0\0\0");
        let extended = [&bytes[..], b"more"].concat();
        assert_eq!(NodeInfo::from_metadata(extended.into()), node_info);
        assert_eq!(NodeInfo::from_metadata(bytes.slice(..5)), NodeInfo::default());
    }
}
