//! TLS credentials, and the identities encoded in local and peer certificates.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_base::NodeId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, SignatureScheme};
use webpki::EndEntityCert;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, parse_der};

use crate::pki::{CertificateAuthority, TrustAnchor, node_id_of};
use crate::settings::Protocol;

/// The TLS server name in every node's certificate. Nodes are distinguished by the certificate's URI.
pub const SERVER_NAME: &str = "node.gramme";

/// The start of the URI that contains a certificate's attribute (RFC 2397). Unlike an X.509 extension, a URI needs no
/// registered object identifier.
const ATTRIBUTE_URI_PREFIX: &str = "data:;base64,";

pub(crate) fn attribute_uri(attribute: &[u8]) -> String {
    format!("{ATTRIBUTE_URI_PREFIX}{}", STANDARD.encode(attribute))
}

/// The identity that a TLS certificate grants to its holder: either a cluster node with its ID, or a client
/// with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node, identified by its ID.
    Node(NodeId),
    /// A client, identified by its name.
    Client(String),
}

impl Role {
    /// Returns the ID under which a cluster can permanently revoke this identity: the node ID, or a hash of
    /// the client's name.
    #[must_use]
    pub fn id(&self) -> NodeId {
        match self {
            Self::Node(id) => *id,
            Self::Client(name) => NodeId::from_name(&format!("client/{name}")),
        }
    }

    pub(crate) fn uri(&self, cluster: &str) -> String {
        match self {
            Self::Node(id) => format!("gramme://{cluster}/node/{id}"),
            Self::Client(name) => format!("gramme://{cluster}/client/{name}"),
        }
    }

    pub(crate) fn parse(uri: &str) -> Option<(&str, Self)> {
        let (cluster, role) = uri.strip_prefix("gramme://")?.split_once('/')?;
        let role = match role.split_once('/')? {
            ("node", id) => Self::Node(id.parse().ok()?),
            ("client", name) => Self::Client(name.to_owned()),
            _ => return None,
        };
        Some((cluster, role))
    }
}

/// Error returned if credentials are invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialError {
    /// A file is not valid PEM, or has the wrong content.
    #[error("the {what} is not valid PEM: {error}")]
    Pem { what: &'static str, error: String },
    /// A certificate is missing, malformed, or not valid for this cluster, role or protocol.
    #[error("the certificate {0}")]
    Certificate(&'static str),
    /// TLS rejects the credentials, for example because key and certificate do not match.
    #[error("TLS rejected the credentials: {0}")]
    Tls(String),
}

/// Returns a function that converts the error from parsing the PEM file `what`.
pub(crate) fn pem(what: &'static str) -> impl Fn(pem::Error) -> CredentialError {
    move |error| CredentialError::Pem { what, error: error.to_string() }
}

/// The local certificate and private key, and the trusted certificate authorities.
#[derive(Debug)]
pub struct Credentials {
    cluster: String,
    role: Role,
    attribute: Bytes,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// The cached TLS configuration for outbound connections, without the ALPN protocol. It is expensive to
    /// create.
    client: rustls::ClientConfig,
    not_after: u64,
}

impl Credentials {
    /// Parses credentials from the PEM-encoded CA certificate, local certificate and private key.
    ///
    /// During a CA rotation, `ca` contains both CA certificates, and both are trusted.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialError`] that identifies the invalid input.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, CredentialError> {
        let mut roots = RootCertStore::empty();
        // At least one CA certificate is required.
        CertificateDer::from_pem_slice(ca).map_err(pem("CA certificate"))?;
        for root in CertificateDer::pem_slice_iter(ca) {
            let root = root.map_err(pem("CA certificate"))?;
            roots.add(root).map_err(|error| CredentialError::Tls(error.to_string()))?;
        }
        let own = CertificateDer::from_pem_slice(certificate).map_err(pem("certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(pem("key"))?;
        let CertIdentity { cluster, role, attribute, not_after } = read_certificate(&own)?;
        let roots = Arc::new(roots);
        let mut client = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_root_certificates(Arc::clone(&roots))
            .with_client_auth_cert(vec![own.clone()], key.clone_key())
            .map_err(tls)?;
        client.resumption = rustls::client::Resumption::disabled();
        Ok(Self { cluster, role, attribute, roots, chain: vec![own], key, client, not_after })
    }

    /// Creates server and client credentials from a secret that a group of mutually trusting processes
    /// shares.
    ///
    /// The CA key is derived from the secret, so the secret must be random, not a password. The credentials
    /// do not expire. Each call generates a new key, so clients need about a second to detect that a server
    /// was killed and restarted.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if there is no source of randomness.
    pub fn from_secret(secret: [u8; 32]) -> Result<Arc<Self>, CredentialError> {
        let issued = CertificateAuthority::issue_from_secret(&secret);
        let (ca, own) = issued.map_err(|error| CredentialError::Tls(error.to_string()))?;
        Self::from_pem(ca.as_bytes(), own.certificate.as_bytes(), own.key.as_bytes()).map(Arc::new)
    }

    /// Returns the certificate's expiry time as Unix time in seconds.
    #[must_use]
    pub const fn not_after(&self) -> u64 {
        self.not_after
    }

    /// Returns the cluster name in the certificate.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the role, either node or client, that the local certificate grants.
    #[must_use]
    pub const fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the [attribute](CertificateAuthority::issue_client_with) of the local certificate, which is empty if it
    /// has none.
    #[must_use]
    pub const fn attribute(&self) -> &Bytes {
        &self.attribute
    }

    /// Returns `true` if the certificate is valid for `host`, so that TLS clients accept it at that address.
    #[must_use]
    pub fn is_valid_for_host(&self, host: &str) -> bool {
        is_valid_for_host(&self.chain, host)
    }

    /// Checks that the local TLS certificate is currently valid and was issued by a trusted CA.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if no trusted CA issued the certificate, or if it has expired.
    pub fn verify(&self) -> Result<(), CredentialError> {
        self.verify_chain(&self.chain)
    }

    /// Checks that the first certificate of `chain` is currently valid and was issued by a trusted CA.
    pub(crate) fn verify_chain(&self, chain: &[CertificateDer<'_>]) -> Result<(), CredentialError> {
        let (first, issuers) = chain.split_first().ok_or(CredentialError::Certificate("is missing"))?;
        self.verifier(false)?.verify_client_cert(first, issuers, UnixTime::now()).map(drop).map_err(tls)
    }

    /// Returns `true` if these credentials trust every CA that `other` trusts.
    pub(crate) fn trusts_all_cas_of(&self, other: &Self) -> bool {
        other.roots.roots.iter().all(|root| self.roots.roots.contains(root))
    }

    /// Builds the verifier for peer certificates. If `is_optional` is `true`, peers may also connect without
    /// a certificate.
    fn verifier(&self, is_optional: bool) -> Result<Arc<dyn ClientCertVerifier>, CredentialError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let verifier = if is_optional { verifier.allow_unauthenticated() } else { verifier };
        verifier.build().map_err(|error| CredentialError::Tls(error.to_string()))
    }

    /// Returns the bytes of the local TLS private key, for deriving secrets that stay the same across
    /// restarts.
    pub(crate) fn secret(&self) -> &[u8] {
        self.key.secret_der()
    }

    /// Builds the TLS configuration for accepting connections.
    ///
    /// If `accepts_joins` is `true`, peers without a certificate may use [`Protocol::Join`], but no other
    /// protocol.
    pub(crate) fn server(&self, accepts_joins: bool) -> Result<QuicServerConfig, CredentialError> {
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_client_cert_verifier(self.verifier(accepts_joins)?)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(tls)?;
        config.alpn_protocols = Protocol::accepted_alpns(accepts_joins);
        // Sessions are never resumed, so that a removed node cannot reconnect with an old ticket.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        QuicServerConfig::try_from(config).map_err(|error| CredentialError::Tls(error.to_string()))
    }

    pub(crate) fn client(&self, protocol: Protocol) -> Result<QuicClientConfig, CredentialError> {
        let mut config = self.client.clone();
        config.alpn_protocols = vec![protocol.alpn().to_vec()];
        QuicClientConfig::try_from(config).map_err(|error| CredentialError::Tls(error.to_string()))
    }
}

impl TrustAnchor {
    /// Builds the TLS configuration for connecting without a client certificate to a node that this CA
    /// certified.
    pub(crate) fn client(&self) -> Result<QuicClientConfig, CredentialError> {
        let synthetic =
            self.synthetic_certificate().map_err(|error| CredentialError::Tls(error.to_string()))?;
        let mut roots = RootCertStore::empty();
        roots.add(synthetic.der().clone()).map_err(tls)?;
        for root in &mut roots.roots {
            // The raw key is at the end of the `SubjectPublicKeyInfo`.
            let mut key = root.subject_public_key_info.as_ref().to_vec();
            let at = key.len().saturating_sub(self.key.len());
            key.splice(at.., self.key);
            root.subject_public_key_info = key.into();
        }
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![Protocol::Join.alpn().to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        QuicClientConfig::try_from(config).map_err(|error| CredentialError::Tls(error.to_string()))
    }
}

/// Returns `true` if `signature` is the ECDSA signature of `message` by the P-256 key `key`.
pub(crate) fn is_valid_signature(key: &[u8; 65], message: &[u8], signature: &[u8]) -> bool {
    let mut schemes = ring_provider().signature_verification_algorithms.mapping.iter();
    // The first algorithm of a scheme is the one that TLS 1.3 uses.
    let algorithm = schemes
        .find(|(scheme, _)| *scheme == SignatureScheme::ECDSA_NISTP256_SHA256)
        .and_then(|(_, all)| all.first());
    algorithm.is_some_and(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

fn tls(error: rustls::Error) -> CredentialError {
    CredentialError::Tls(error.to_string())
}

fn provider() -> Arc<CryptoProvider> {
    // The client's preference order decides, and AES-128 is the fastest cipher here.
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring_provider() })
}

/// Returns the cryptography of every TLS connection that Gramme opens or accepts.
#[allow(deprecated, reason = "ring has no post-quantum key exchange")]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The cluster, role, attribute and expiry time parsed from a certificate.
struct CertIdentity {
    cluster: String,
    role: Role,
    attribute: Bytes,
    /// The certificate's expiry time as Unix time in seconds.
    not_after: u64,
}

/// Parses the identity in a certificate.
///
/// The certificate must contain exactly one identity and at most one attribute. A node's ID must be the hash of its
/// public key.
fn read_certificate(certificate: &CertificateDer<'_>) -> Result<CertIdentity, CredentialError> {
    let parsed =
        EndEntityCert::try_from(certificate).map_err(|_| CredentialError::Certificate("is not X.509"))?;
    let mut uris = parsed.valid_uri_names().filter(|uri| !uri.starts_with(ATTRIBUTE_URI_PREFIX));
    let (Some(uri), None) = (uris.next(), uris.next()) else {
        return Err(CredentialError::Certificate("must contain exactly one role URI"));
    };
    let (cluster, role) =
        Role::parse(uri).ok_or(CredentialError::Certificate("contains no valid role URI"))?;
    if let Role::Node(id) = role
        && id != node_id_of(&parsed.subject_public_key_info())
    {
        return Err(CredentialError::Certificate("has a node ID that does not match its public key"));
    }
    let mut attributes = parsed.valid_uri_names().filter_map(|uri| uri.strip_prefix(ATTRIBUTE_URI_PREFIX));
    let (Ok(attribute), None) = (STANDARD.decode(attributes.next().unwrap_or_default()), attributes.next())
    else {
        return Err(CredentialError::Certificate("has an invalid attribute, or more than one"));
    };
    let not_after =
        expiry(certificate).map_err(|_| CredentialError::Certificate("has no valid expiry time"))?;
    Ok(CertIdentity { cluster: cluster.to_owned(), role, attribute: attribute.into(), not_after })
}

/// Returns a certificate's expiry time as Unix time in seconds (RFC 5280, section 4.1).
pub(crate) fn expiry(certificate: &[u8]) -> ASN1Result<u64> {
    let missing = || ASN1Error::new(ASN1ErrorKind::Eof);
    let signed = elements(certificate)?;
    let fields = elements(signed.first().ok_or_else(missing)?)?;
    // The validity follows the version, serial number, signature algorithm and issuer.
    let validity = elements(fields.get(4).ok_or_else(missing)?)?;
    let not_after = validity.get(1).ok_or_else(missing)?;
    let seconds = parse_der(not_after, |reader| match reader.lookahead_tag()? {
        TAG_UTCTIME => Ok(reader.read_utctime()?.datetime().unix_timestamp()),
        _ => Ok(reader.read_generalized_time()?.datetime().unix_timestamp()),
    })?;
    Ok(u64::try_from(seconds).unwrap_or(0))
}

fn elements(sequence: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    let mut elements = Vec::new();
    parse_der(sequence, |reader| {
        reader.read_sequence_of(|element| {
            elements.push(element.read_der()?);
            Ok(())
        })
    })?;
    Ok(elements)
}

/// The authenticated identity of a connection's peer, with the negotiated protocol.
pub(crate) struct PeerIdentity {
    pub(crate) protocol: Protocol,
    pub(crate) cluster: String,
    pub(crate) role: Role,
    pub(crate) attribute: Bytes,
    /// The expiry time of the peer's certificate as Unix time in seconds.
    pub(crate) not_after: u64,
}

/// Returns the protocol negotiated through ALPN, or `None` if it is unknown.
pub(crate) fn negotiated_protocol(connection: &quinn::Connection) -> Option<Protocol> {
    let handshake = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let alpn = handshake.and_then(|handshake| handshake.protocol.clone());
    alpn.as_deref().and_then(Protocol::from_alpn)
}

/// Returns the certificates that the peer has presented, starting with its own.
pub(crate) fn peer_chain(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    connection
        .peer_identity()
        .and_then(|identity| identity.downcast().ok())
        .map_or_else(Vec::new, |chain| *chain)
}

pub(crate) fn peer_identity(connection: &quinn::Connection) -> Result<PeerIdentity, CredentialError> {
    let protocol = negotiated_protocol(connection);
    let protocol = protocol.ok_or(CredentialError::Certificate("was presented with an unknown protocol"))?;
    let certificates = peer_chain(connection);
    let first = certificates.first().ok_or(CredentialError::Certificate("is missing"))?;
    let CertIdentity { cluster, role, attribute, not_after } = read_certificate(first)?;
    Ok(PeerIdentity { protocol, cluster, role, attribute, not_after })
}

/// Returns `true` if the first certificate of `chain` is valid for `host`.
pub(crate) fn is_valid_for_host(chain: &[CertificateDer<'_>], host: &str) -> bool {
    let own = chain.first().and_then(|own| EndEntityCert::try_from(own).ok());
    let host = ServerName::try_from(host).ok();
    own.zip(host).is_some_and(|(own, host)| own.verify_is_valid_for_subject_name(&host).is_ok())
}
