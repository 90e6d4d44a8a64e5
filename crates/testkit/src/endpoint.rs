//! The address of an HTTP or Redis port, with the credentials that it requires.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use gramme_config::addresses::HostPort;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::WAIT_TIMEOUT;

/// An HTTP or Redis port. It displays as its address, and a plain address converts to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub address: String,
    pub secret: Option<String>,
    /// The time after which a client gives up on a request, or `None` for a time that no test should reach.
    pub(crate) timeout: Option<Duration>,
    /// The CA of the port's certificate, or `None` if the port does not use TLS.
    pub(crate) ca: Option<Arc<TrustedCa>>,
}

/// A CA certificate, in the form that each client library needs.
#[derive(Debug)]
pub(crate) struct TrustedCa {
    pem: Vec<u8>,
    http: TlsConfig,
    raw: Arc<ClientConfig>,
}

impl TrustedCa {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Arc<Self>> {
        let pem = std::fs::read(path)?;
        // The file has two certificates during a rotation.
        let mut roots = RootCertStore::empty();
        let mut certificates = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(&pem) {
            let certificate = certificate?;
            certificates.push(Certificate::from_der(&certificate).to_owned());
            roots.add(certificate)?;
        }
        let provider = Arc::new(gramme_transport::ring_provider());
        let http = TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::clone(&provider));
        let http = http.root_certs(RootCerts::new_with_certs(&certificates)).build();
        let raw = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let raw = Arc::new(raw.with_root_certificates(roots).with_no_client_auth());
        Ok(Arc::new(Self { pem, http, raw }))
    }
}

impl Endpoint {
    /// Returns the same port with another secret, or with none.
    pub fn with_secret(&self, secret: Option<&str>) -> Self {
        Self { secret: secret.map(str::to_owned), ..self.clone() }
    }

    /// Returns the same port with TLS, verified by the CA certificate in the file `ca`.
    pub fn with_ca(&self, ca: &Path) -> anyhow::Result<Self> {
        Ok(Self { ca: Some(TrustedCa::read(ca)?), ..self.clone() })
    }

    /// Returns the same port with another timeout for the requests of a [`RawClient`](crate::redis::RawClient) or an
    /// [`HttpClient`](crate::http::HttpClient).
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Opens a connection and completes the TLS handshake, but does not authenticate.
    pub fn connect(&self) -> anyhow::Result<Stream> {
        let mut tcp = TcpStream::connect(&self.address)?;
        tcp.set_read_timeout(self.timeout.or(Some(WAIT_TIMEOUT)))?;
        tcp.set_write_timeout(self.timeout.or(Some(WAIT_TIMEOUT)))?;
        tcp.set_nodelay(true)?;
        let Some(ca) = &self.ca else { return Ok(Stream { tcp, tls: None }) };
        let host = HostPort::parse(&self.address).context("the address has no port")?.host;
        let mut tls = ClientConnection::new(Arc::clone(&ca.raw), host.try_into()?)?;
        tls.complete_io(&mut tcp)?;
        Ok(Stream { tcp, tls: Some(Box::new(tls)) })
    }

    /// Returns the header line that authenticates a hand-written HTTP request, which is empty without a secret.
    pub fn authorization_line(&self) -> String {
        self.secret.as_ref().map(|secret| format!("Authorization: Bearer {secret}\r\n")).unwrap_or_default()
    }

    /// Returns the URL of a Redis database, including the secret.
    pub fn redis_url(&self, database: impl fmt::Display) -> String {
        let scheme = if self.ca.is_some() { "rediss" } else { "redis" };
        let password = self.secret.as_ref().map(|secret| format!(":{secret}@")).unwrap_or_default();
        format!("{scheme}://{password}{self}/{database}")
    }

    /// Opens an authenticated connection of the `redis` crate.
    pub fn redis_connection(&self, database: impl fmt::Display) -> anyhow::Result<redis::Connection> {
        let url = self.redis_url(database);
        let Some(ca) = &self.ca else { return Ok(redis::Client::open(url)?.get_connection()?) };
        let certificates = redis::TlsCertificates { client_tls: None, root_cert: Some(ca.pem.clone()) };
        Ok(redis::Client::build_with_tls(url, certificates)?.get_connection()?)
    }

    pub(crate) fn http_tls_config(&self) -> TlsConfig {
        self.ca.as_ref().map(|ca| ca.http.clone()).unwrap_or_default()
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for Endpoint {
    fn from(address: &T) -> Self {
        Self { address: address.as_ref().to_owned(), secret: None, timeout: None, ca: None }
    }
}

impl From<&Self> for Endpoint {
    fn from(endpoint: &Self) -> Self {
        endpoint.clone()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

/// A connection to an [`Endpoint`], whose reads and writes time out after [`WAIT_TIMEOUT`] by default.
pub struct Stream {
    tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl Stream {
    /// Returns the underlying socket.
    pub const fn tcp(&self) -> &TcpStream {
        &self.tcp
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.read(buffer) };
        match rustls::Stream::new(&mut **tls, &mut self.tcp).read(buffer) {
            // A node that is killed or that evicts a client does not send `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(0),
            result => result,
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.write(bytes) };
        let written = tls.writer().write(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut self.tcp)?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tcp.flush()
    }
}
