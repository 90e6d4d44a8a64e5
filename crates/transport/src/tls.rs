//! TLS over TCP, for interfaces whose clients speak it, such as HTTP.
//!
//! Clients need no certificate here: what they may do is up to the interface.

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::identity::{CredentialError, ring_provider};

/// Accepts TLS connections. Its certificate can be replaced while it does.
#[derive(Debug)]
pub struct TlsServer(RwLock<Arc<ServerConfig>>);

impl TlsServer {
    /// Begins with a chain of certificates and its key, as PEM.
    ///
    /// # Errors
    /// [`CredentialError`], which says what is invalid.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CredentialError> {
        Ok(Self(RwLock::new(configure(chain, key)?)))
    }

    /// Uses another certificate from now on. If it is invalid, the present one stays.
    ///
    /// # Errors
    /// [`CredentialError`], which says what is invalid.
    pub fn replace(&self, chain: &[u8], key: &[u8]) -> Result<(), CredentialError> {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = configure(chain, key)?;
        Ok(())
    }

    /// Greets a client.
    ///
    /// # Errors
    /// The client does not speak TLS, or does not trust the certificate.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let config = Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner));
        TlsAcceptor::from(config).accept(stream).await
    }
}

fn configure(chain: &[u8], key: &[u8]) -> Result<Arc<ServerConfig>, CredentialError> {
    let pem = |what| move |error| CredentialError::Pem { what, error };
    let tls = |error: rustls::Error| CredentialError::Tls(error.to_string());
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(pem("certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(pem("key"))?;
    let builder = ServerConfig::builder_with_provider(ring_provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(tls)?;
    let config = builder.with_no_client_auth().with_single_cert(chain, key).map_err(tls)?;
    Ok(Arc::new(config))
}
