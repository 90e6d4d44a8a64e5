//! Compresses and encrypts files.
//!
//! Names and values are encrypted to public keys, so the machine that takes a backup cannot read them back. That
//! machine must read the indexes of earlier backups, which therefore use a symmetric key that the cluster supplies.

use std::io::{BufReader, Cursor, Read, Write};
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use gramme_config::exit::{USAGE, exit_error};

/// The maximum size of a file that is decompressed as a whole.
const MAX_DECOMPRESSED_BYTES: u64 = 1 << 30;
const NONCE_BYTES: usize = 24;

/// A public key to which a backup is encrypted, in the form `age1…`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Recipient(String);

impl Recipient {
    #[expect(deprecated, reason = "most versions of `age-keygen` generate only X25519 keys")]
    fn key(&self) -> anyhow::Result<Box<dyn age::Recipient>> {
        let invalid =
            |_| anyhow!("expected a public key that starts with `age1`, as printed by `age-keygen`");
        match self.0.parse::<age::x25519::Recipient>() {
            Ok(key) => Ok(Box::new(key)),
            Err(_) => Ok(Box::new(self.0.parse::<age::pq::Recipient>().map_err(invalid)?)),
        }
    }
}

impl FromStr for Recipient {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let recipient = Self(gramme_text::trim(text).to_owned());
        recipient.key().map(|_| recipient)
    }
}

/// The private keys with which to decrypt a backup. The default has none.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Reads the private keys in a file that `age-keygen` has written.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has another format.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || {
            let text = gramme_text::read_credentials(path)?;
            anyhow::Ok(age::IdentityFile::from_buffer(text.as_bytes())?.into_identities()?)
        };
        let invalid =
            |error| exit_error(USAGE, format!("cannot read private keys from {}: {error}", path.display()));
        read().map(Self).map_err(invalid)
    }

    /// Returns `true` if there are no private keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the original contents of a `file` that [`seal`] has produced for `recipients`.
    pub(crate) fn unseal(&self, file: Bytes, recipients: &[Recipient]) -> anyhow::Result<impl Read + use<>> {
        let file = Cursor::new(file);
        let compressed: Box<dyn Read> = if recipients.is_empty() {
            Box::new(file)
        } else {
            let identities = self.0.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
            match age::Decryptor::new_buffered(file)?.decrypt(identities) {
                Err(age::DecryptError::NoMatchingKeys) => {
                    let keys = recipients.iter().map(|key| &key.0[..]).collect::<Vec<_>>().join(" or ");
                    let message =
                        format!("the backup is encrypted; pass the private key of {keys} with --identity");
                    return Err(exit_error(USAGE, message));
                }
                decrypted => Box::new(decrypted?),
            }
        };
        Ok(BufReader::new(zstd::Decoder::new(compressed)?))
    }
}

/// Compresses `contents`, and encrypts the result if there are `recipients`.
pub(crate) fn seal(contents: &[u8], recipients: &[Recipient]) -> anyhow::Result<Vec<u8>> {
    let compressed = compress(contents)?;
    if recipients.is_empty() {
        return Ok(compressed);
    }
    let keys = recipients.iter().map(Recipient::key).collect::<anyhow::Result<Vec<_>>>()?;
    let mut writer =
        age::Encryptor::with_recipients(keys.iter().map(AsRef::as_ref))?.wrap_output(Vec::new())?;
    writer.write_all(&compressed)?;
    Ok(writer.finish()?)
}

pub(crate) fn compress(contents: &[u8]) -> anyhow::Result<Vec<u8>> {
    Ok(zstd::bulk::compress(contents, zstd::DEFAULT_COMPRESSION_LEVEL)?)
}

pub(crate) fn decompress(compressed: &[u8]) -> anyhow::Result<Vec<u8>> {
    read_all(zstd::Decoder::new(compressed)?)
}

/// Reads a decompressed file into memory.
pub(crate) fn read_all(reader: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut contents = Vec::new();
    let length = reader.take(MAX_DECOMPRESSED_BYTES).read_to_end(&mut contents)?;
    anyhow::ensure!((length as u64) < MAX_DECOMPRESSED_BYTES, "the file is too large");
    Ok(contents)
}

/// The secret of a cluster with which indexes are encrypted. Without it, nobody can test guesses of key names.
#[derive(Clone, Copy)]
pub struct IndexKey(pub [u8; 32]);

impl IndexKey {
    /// Compresses and encrypts an index. The result starts with a random nonce.
    pub(crate) fn seal(&self, index: &[u8]) -> anyhow::Result<Vec<u8>> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let encrypted = XChaCha20Poly1305::new(&self.0.into()).encrypt(&nonce.into(), &compress(index)?[..]);
        Ok([&nonce[..], &encrypted.ok().context("the index is too large")?].concat())
    }

    pub(crate) fn unseal(&self, file: &[u8]) -> anyhow::Result<Vec<u8>> {
        let decrypted = file.split_first_chunk::<NONCE_BYTES>().and_then(|(nonce, encrypted)| {
            XChaCha20Poly1305::new(&self.0.into()).decrypt(&(*nonce).into(), encrypted).ok()
        });
        decompress(&decrypted.context("the index was not encrypted with this cluster's key")?)
    }
}
