//! TLS over TCP, for client interfaces such as HTTP.
//!
//! Clients need no certificate here. Authorization is left to the interface.

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::identity::{CredentialError, ring_provider};

/// A TLS acceptor whose certificate can be replaced at runtime.
#[derive(Debug)]
pub struct TlsServer(RwLock<Arc<ServerConfig>>);

impl TlsServer {
    /// Creates a TLS server from a PEM-encoded certificate chain and private key.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CredentialError> {
        Ok(Self(RwLock::new(configure(chain, key)?)))
    }

    /// Replaces the TLS server's certificate for new connections.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input. The current certificate then stays in
    /// use.
    pub fn replace(&self, chain: &[u8], key: &[u8]) -> Result<(), CredentialError> {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = configure(chain, key)?;
        Ok(())
    }

    /// Performs the server side of a TLS handshake on `stream`.
    ///
    /// # Errors
    ///
    /// Returns an error if the client does not use TLS or does not trust the certificate.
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
