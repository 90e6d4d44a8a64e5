//! TLS over TCP, for client interfaces such as HTTP.
//!
//! Clients need no certificate here. Authorization is left to the interface.
//!
//! A server may present a certificate from any CA, for any host names. Tools on the node's machine know
//! neither, so they request [`SERVER_NAME`] and receive the node's certificate from the cluster's CA instead.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::identity::{CredentialError, SERVER_NAME, expiry, is_valid_for_host, pem, ring_provider};

/// A TLS acceptor whose certificate can be replaced at runtime.
#[derive(Debug)]
pub struct TlsServer {
    config: Arc<ServerConfig>,
    certificates: Arc<Certificates>,
}

/// The certificates of a TLS server, from which it selects by the server name that a client requests.
#[derive(Debug)]
struct Certificates {
    default: RwLock<Arc<CertifiedKey>>,
    node: RwLock<Option<Arc<CertifiedKey>>>,
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let node = self.node.read().clone();
        node.filter(|_| hello.server_name() == Some(SERVER_NAME))
            .or_else(|| Some(Arc::clone(&self.default.read())))
    }
}

impl TlsServer {
    /// Creates a TLS server from a PEM-encoded certificate chain and private key.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CredentialError> {
        let default = RwLock::new(certified_key(chain, key)?);
        let certificates = Arc::new(Certificates { default, node: RwLock::new(None) });
        let builder = ServerConfig::builder_with_provider(ring_provider().into());
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(|error| CredentialError::Tls(error.to_string()))?;
        let config =
            builder.with_no_client_auth().with_cert_resolver(Arc::<Certificates>::clone(&certificates));
        Ok(Self { config: Arc::new(config), certificates })
    }

    /// Replaces the TLS server's certificate for new connections.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input. The current certificate then stays in
    /// use.
    pub fn replace(&self, chain: &[u8], key: &[u8]) -> Result<(), CredentialError> {
        *self.certificates.default.write() = certified_key(chain, key)?;
        Ok(())
    }

    /// Sets the certificate that the TLS server presents to clients that request [`SERVER_NAME`].
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input. The current certificate then stays in
    /// use.
    pub fn set_node_certificate(&self, chain: &[u8], key: &[u8]) -> Result<(), CredentialError> {
        *self.certificates.node.write() = Some(certified_key(chain, key)?);
        Ok(())
    }

    /// Returns `true` if clients that connect to `host` accept the server's certificate for that name.
    #[must_use]
    pub fn is_valid_for_host(&self, host: &str) -> bool {
        is_valid_for_host(&self.certificates.default.read().cert, host)
    }

    /// Performs the server side of a TLS handshake on `stream`.
    ///
    /// # Errors
    ///
    /// Returns an error if the client does not use TLS or does not trust the certificate.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        TlsAcceptor::from(Arc::clone(&self.config)).accept(stream).await
    }
}

/// A blocking TLS connection that a [`TlsClient`] has opened.
pub type TlsClientStream = StreamOwned<ClientConnection, TcpStream>;

/// A blocking TLS client that requests [`SERVER_NAME`], so that a [`TlsServer`] presents the node's certificate.
#[derive(Clone, Debug)]
pub struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    /// Creates a TLS client that trusts the PEM-encoded CA certificates in `roots`.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] if a certificate is invalid.
    pub fn from_pem(roots: &[u8]) -> Result<Self, CredentialError> {
        let tls = |error: rustls::Error| CredentialError::Tls(error.to_string());
        let mut store = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(roots) {
            let root = root.map_err(pem("CA certificate"))?;
            store.add(root).map_err(tls)?;
        }
        let builder = ClientConfig::builder_with_provider(ring_provider().into());
        let builder = builder.with_safe_default_protocol_versions().map_err(tls)?;
        Ok(Self(Arc::new(builder.with_root_certificates(store).with_no_client_auth())))
    }

    /// Starts a TLS connection on `stream`. The handshake takes place during the first read or write.
    ///
    /// # Errors
    ///
    /// Returns an error if the handshake cannot be prepared.
    pub fn connect(&self, stream: TcpStream) -> io::Result<TlsClientStream> {
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let connection = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, stream))
    }

    /// Performs the handshake with the server `host`, which is a DNS name or an IP address.
    ///
    /// # Errors
    ///
    /// Returns an error if `host` is invalid or the handshake fails.
    pub async fn handshake(
        &self,
        host: &str,
        stream: tokio::net::TcpStream,
    ) -> io::Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        tokio_rustls::TlsConnector::from(Arc::clone(&self.0)).connect(name, stream).await
    }
}

/// Returns the expiry of the first certificate in a PEM-encoded chain, as Unix time in seconds.
///
/// # Errors
///
/// Returns a [`CredentialError`] if the chain contains no certificate or the certificate is malformed.
pub fn certificate_expiry(chain: &[u8]) -> Result<u64, CredentialError> {
    let first = CertificateDer::from_pem_slice(chain).map_err(pem("certificate"))?;
    expiry(&first).map_err(|_| CredentialError::Certificate("has no valid expiry time"))
}

fn certified_key(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, CredentialError> {
    let tls = |error: rustls::Error| CredentialError::Tls(error.to_string());
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(pem("certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(pem("key"))?;
    CertifiedKey::from_der(chain, key, &ring_provider()).map(Arc::new).map_err(tls)
}
