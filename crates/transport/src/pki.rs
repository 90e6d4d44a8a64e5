//! The cluster's built-in certificate authority (CA).
//!
//! Keys use ECDSA P-256, because browsers and several TLS libraries do not accept Ed25519 certificates.

use std::time::{Duration, SystemTime};

use gramme_base::NodeId;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
    SignatureAlgorithm, SigningKey, date_time_ymd,
};

use crate::identity::{CredentialError, Credentials, Role, SERVER_NAME, attribute_uri};

/// The validity period of node and client certificates. Nodes renew their certificates before they expire.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
/// The time by which a certificate's validity starts before it is issued, so that nodes with wrong clocks can connect.
/// macOS and iOS reject a server certificate whose whole validity period exceeds 825 days.
const BACKDATING: Duration = Duration::from_secs(365 * 86_400);
const MAX_LIFETIME: Duration = CERTIFICATE_LIFETIME.saturating_mul(100);

/// Error returned if a key or certificate cannot be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the certificate: {0}")]
pub struct PkiError(String);

#[doc(hidden)]
impl From<rcgen::Error> for PkiError {
    fn from(error: rcgen::Error) -> Self {
        Self(error.to_string())
    }
}

/// The cluster name and public key that identify a CA, short enough to copy by hand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustAnchor {
    pub cluster: String,
    /// The CA's P-256 public key, as an uncompressed point.
    pub key: [u8; 65],
}

impl TrustAnchor {
    /// Creates a stand-in CA certificate with a throwaway key, into which a joining machine inserts the real
    /// CA's public key to verify nodes.
    pub(crate) fn synthetic_certificate(&self) -> Result<CertifiedIssuer<'static, KeyPair>, PkiError> {
        Ok(CertifiedIssuer::self_signed(
            parameters(&self.cluster),
            KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?,
        )?)
    }
}

/// The key pair of a new node, which has no certificate yet.
#[derive(Debug)]
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a P-256 key pair.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if there is no source of randomness.
    pub fn generate() -> Result<Self, PkiError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Parses a node's P-256 key pair from a PEM-encoded PKCS #8 private key.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the text is not a P-256 key.
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        Ok(Self(KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256)?))
    }

    /// Returns the private key as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the P-256 public key as an uncompressed point.
    #[must_use]
    pub fn public(&self) -> [u8; 65] {
        raw(&self.0)
    }

    /// Returns the ECDSA signature of `message` in DER, which has at most 72 bytes.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, PkiError> {
        Ok(self.0.sign(message)?)
    }
}

/// Returns the public key of a P-256 key pair as an uncompressed point.
fn raw(key: &KeyPair) -> [u8; 65] {
    key.public_key_raw().first_chunk().copied().unwrap_or([0; 65])
}

/// A public key without its private key.
struct PublicKey([u8; 65]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The certificate authority of a cluster, which issues the certificates of all nodes and clients.
pub struct CertificateAuthority {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    key: String,
}

/// A PEM-encoded certificate and its private key.
#[derive(Clone)]
#[non_exhaustive]
pub struct IssuedCertificate {
    pub certificate: String,
    pub key: String,
    /// The node's ID, or `None` for a client certificate.
    pub node: Option<NodeId>,
}

impl CertificateAuthority {
    /// Creates the CA of a new cluster.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the cluster name is not ASCII or contains `/`, or if there is no source of randomness.
    pub fn create(cluster: &str) -> Result<Self, PkiError> {
        Self::with_key(cluster, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
    }

    /// Derives a CA from `secret`, and returns the CA certificate and a new node certificate that is valid
    /// for a century.
    pub(crate) fn issue_from_secret(secret: &[u8; 32]) -> Result<(String, IssuedCertificate), PkiError> {
        // Only QUIC peers see this CA, so it can use Ed25519, for which any 32 bytes are a valid key.
        // The PKCS #8 prefix that wraps an Ed25519 seed (RFC 8410, section 7).
        const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        let seed = blake3::derive_key("gramme-transport: the key of an authority, version 1", secret);
        let ca = Self::with_key("secret", KeyPair::try_from([PKCS8_PREFIX, &seed].concat())?)?;
        let key = NodeKey::generate()?;
        let node = node_id_of(&key.0.subject_public_key_info());
        let names = vec![SanType::DnsName(SERVER_NAME.try_into()?)];
        let certificate = ca.issue(&key.0, &Role::Node(node), names, MAX_LIFETIME)?;
        Ok((ca.certificate, IssuedCertificate { certificate, key: key.to_pem(), node: Some(node) }))
    }

    fn with_key(cluster: &str, key: KeyPair) -> Result<Self, PkiError> {
        let key_pem = key.serialize_pem();
        let certified = CertifiedIssuer::self_signed(parameters(cluster), key)?;
        let certificate = certified.pem();
        Self::load(cluster, certificate, key_pem)
    }

    /// Loads a cluster's certificate authority from its PEM-encoded certificate and private key.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the cluster name or the key is invalid.
    pub fn load(
        cluster: &str,
        certificate: impl Into<String>,
        key: impl Into<String>,
    ) -> Result<Self, PkiError> {
        if !cluster.is_ascii() || cluster.contains('/') {
            return Err(PkiError(format!(
                "the cluster name {cluster:?} must be ASCII, and must not contain a slash"
            )));
        }
        let certificate = certificate.into();
        let key = key.into();
        let issuer = Issuer::new(parameters(cluster), KeyPair::from_pem(&key)?);
        Ok(Self { cluster: cluster.to_owned(), issuer, certificate, key })
    }

    /// Returns the CA certificate that nodes and clients trust, as PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the CA's private key as PEM. Anyone who has this key can join the cluster.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the cluster name and CA public key, which a joining machine without a certificate uses to
    /// verify the cluster's nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn trust_anchor(&self) -> TrustAnchor {
        TrustAnchor { cluster: self.cluster.clone(), key: raw(self.issuer.key()) }
    }

    /// Generates a key and issues a certificate for a new node.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if there is no source of randomness.
    pub fn issue_node(&self, hosts: &[String]) -> Result<IssuedCertificate, PkiError> {
        self.renew_node(&NodeKey::generate()?.to_pem(), hosts)
    }

    /// Issues a new certificate for an existing node key, so that the node keeps its ID.
    ///
    /// `hosts` are the machine's host names and IP addresses, for clients that verify the certificate by
    /// host.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if `key` is not a P-256 key, or if a host is not ASCII.
    pub fn renew_node(&self, key: &str, hosts: &[String]) -> Result<IssuedCertificate, PkiError> {
        let (node, certificate) = self.sign_node_key(NodeKey::from_pem(key)?.public(), hosts)?;
        Ok(IssuedCertificate { certificate, key: key.to_owned(), node: Some(node) })
    }

    /// Issues a node certificate for a public key and the given hosts. Returns the node ID and the
    /// certificate as PEM.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the cluster name or a host is not ASCII.
    #[doc(hidden)]
    pub fn sign_node_key(&self, key: [u8; 65], hosts: &[String]) -> Result<(NodeId, String), PkiError> {
        let key = PublicKey(key);
        let node = node_id_of(&key.subject_public_key_info());
        let name = |host: &str| match host.parse() {
            Ok(address) => Ok(SanType::IpAddress(address)),
            Err(_) => Ia5String::try_from(host).map(SanType::DnsName),
        };
        let hosts = hosts.iter().map(String::as_str);
        let names = [SERVER_NAME].into_iter().chain(hosts).map(name).collect::<Result<_, _>>()?;
        let certificate = self.issue(&key, &Role::Node(node), names, CERTIFICATE_LIFETIME)?;
        Ok((node, certificate))
    }

    /// Issues a client certificate that is valid for one year.
    ///
    /// The certificate cannot be used by a node, because it has no server name and is not valid for server
    /// authentication.
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the name is not ASCII, or if there is no source of randomness.
    pub fn issue_client(&self, name: &str) -> Result<IssuedCertificate, PkiError> {
        self.issue_client_with(name, CERTIFICATE_LIFETIME, &[])
    }

    /// Returns the credentials of a certificate that this CA has issued, for use in the same process.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if the certificate or its key was modified.
    pub fn credentials(&self, issued: &IssuedCertificate) -> Result<Credentials, CredentialError> {
        Credentials::from_pem(
            self.certificate().as_bytes(),
            issued.certificate.as_bytes(),
            issued.key.as_bytes(),
        )
    }

    /// Issues a client certificate that expires after `lifetime` or at most a century, and contains `attribute`.
    ///
    /// The attribute is application data, such as the client's permissions, which the client cannot change. This crate
    /// does not interpret it. A server reads it from [`Request::attribute`](crate::Request::attribute). It is sent in
    /// every handshake, so keep it below 8 KiB.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let ca = gramme_transport::CertificateAuthority::create("shop")?;
    /// let issued = ca.issue_client_with("cart", Duration::from_secs(3600), b"read-only")?;
    /// assert_eq!(&ca.credentials(&issued)?.attribute()[..], b"read-only");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`PkiError`] if the name is not ASCII, or if there is no source of randomness.
    pub fn issue_client_with(
        &self,
        name: &str,
        lifetime: Duration,
        attribute: &[u8],
    ) -> Result<IssuedCertificate, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let names = match attribute {
            [] => Vec::new(),
            _ => vec![SanType::URI(Ia5String::try_from(attribute_uri(attribute))?)],
        };
        let certificate = self.issue(&key, &Role::Client(name.to_owned()), names, lifetime)?;
        Ok(IssuedCertificate { certificate, key: key.serialize_pem(), node: None })
    }

    /// Signs a certificate for `key` with the given role, subject alternative names and lifetime, and returns
    /// it as PEM.
    fn issue(
        &self,
        key: &impl PublicKeyData,
        role: &Role,
        mut names: Vec<SanType>,
        lifetime: Duration,
    ) -> Result<String, PkiError> {
        names.push(SanType::URI(Ia5String::try_from(role.uri(&self.cluster))?));
        let mut parameters = CertificateParams::default();
        parameters.subject_alt_names = names;
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::OrganizationName, "gramme");
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // During a CA rotation, two CAs have the same name. Without a key identifier, some clients would try
        // only the first.
        parameters.use_authority_key_identifier_extension = true;
        parameters.extended_key_usages = match role {
            Role::Node(_) => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Role::Client(_) => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        // Serial numbers must be unique, but the default depends only on the key.
        let mut number: [u8; 16] = rand::random();
        // A positive number with a fixed length.
        number[0] = number[0] & 0x7f | 0x40;
        parameters.serial_number = Some(SerialNumber::from_slice(&number));
        let now = date_time_ymd(1970, 1, 1) + unix_time();
        parameters.not_before = now - BACKDATING;
        parameters.not_after = now + lifetime.min(MAX_LIFETIME);
        Ok(parameters.signed_by(key, &self.issuer)?.pem())
    }
}

/// Derives a node ID from a public key, given as a DER `SubjectPublicKeyInfo`. The ID is the first 64 bits of
/// the key's hash.
#[must_use]
pub fn node_id_of(public_key: &[u8]) -> NodeId {
    let hash = blake3::hash(public_key);
    NodeId(hash.as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first)))
}

fn parameters(cluster: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, format!("gramme {cluster}"));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // CA certificates are not renewed.
    parameters.not_before = date_time_ymd(2024, 1, 1);
    parameters.not_after = date_time_ymd(2124, 1, 1);
    parameters
}

/// Returns the current Unix time, for certificate validity.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rustls::RootCertStore;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use webpki::{EndEntityCert, KeyUsage};

    use super::*;

    #[test]
    fn node_certificate_tolerates_wrong_clocks_for_at_most_825_days() {
        let ca = CertificateAuthority::create("test").expect("a CA");
        let issued = ca.issue_node(&[]).expect("a certificate");
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
        let mut roots = RootCertStore::empty();
        roots.add(der(ca.certificate())).expect("a root");
        let own = der(&issued.certificate);
        let own = EndEntityCert::try_from(&own).expect("a certificate");
        let algorithms = crate::ring_provider().signature_verification_algorithms.all;
        let was_valid = |days_ago: u64| {
            let time = UnixTime::since_unix_epoch(unix_time() - Duration::from_secs(days_ago * 86_400));
            own.verify_for_usage(algorithms, &roots.roots, &[], time, KeyUsage::server_auth(), None, None)
                .is_ok()
        };
        assert!(was_valid(364));
        assert!(!was_valid(825 - 365));
    }
}
