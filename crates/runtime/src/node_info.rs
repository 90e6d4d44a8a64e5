//! What a node says of itself to people: its name, where its HTTP is, and its version. Gossip carries it.

use gramme_base::{Codec, structs};
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_gossip::DETAILS;

/// What people call a node by.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct About {
    pub name: String,
    /// The address for HTTP.
    pub http: String,
    pub version: String,
    /// When the first of its certificates expires, in seconds since 1970. 0 if that is unknown.
    pub until: u64,
}

structs! { About { name: String, http: String, version: String, until: u64 } }

impl About {
    pub fn this(config: &Config) -> Self {
        let port = config.http.port();
        let advertised = config.advertise.iter().flatten().find_map(|address| address.rsplit_once(':'));
        let http = match advertised {
            Some((host, _)) if config.http.ip().is_unspecified() => format!("{host}:{port}"),
            _ => config.http.to_string(),
        };
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { name: config.name.clone(), http, version, until: certificates::until(config).unwrap_or(0) }
    }

    pub fn to_details(&self) -> bytes::Bytes {
        let details = self.to_bytes();
        // Longer ones would not be passed on. Names are short, but an address may have 256 bytes.
        if details.len() > DETAILS { bytes::Bytes::new() } else { details }
    }

    /// Nothing is known of a node that was never heard. A later version may say more.
    pub fn of(mut details: bytes::Bytes) -> Self {
        Self::parse(&mut details).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that nodes send each other.
    #[test]
    fn golden() {
        let about = About { name: "n1".into(), http: "h:1".into(), version: "0.1.0".into(), until: 7 };
        let bytes = about.to_details();
        assert_eq!(&bytes[..], b"\x02\0\0\0n1\x03\0\0\0h:1\x05\0\0\x000.1.0\x07\0\0\0\0\0\0\0");
        let later = [&bytes[..], b"more"].concat();
        assert_eq!(About::of(later.into()), about);
        assert_eq!(About::of(bytes.slice(..5)), About::default());
    }
}
