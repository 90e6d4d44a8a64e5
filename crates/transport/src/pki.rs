//! The cluster's own certificate authority.

use std::time::{Duration, SystemTime};

use gramme_ring::NodeId;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SerialNumber,
    SignatureAlgorithm, date_time_ymd,
};

use crate::identity::{Role, SERVER_NAME};

/// How long the certificate of a node or a client is valid. Nodes renew theirs before they expire.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// A key or certificate could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the certificate: {0}")]
pub struct PkiError(#[from] rcgen::Error);

/// Identifies an authority by its cluster's name and its public key. Short enough for a person to copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustAnchor {
    pub cluster: String,
    /// The authority's public key (Ed25519).
    pub key: [u8; 32],
}

impl TrustAnchor {
    /// A certificate that differs from the authority's only in its key.
    pub(crate) fn synthetic_certificate(&self) -> Result<CertifiedIssuer<'static, KeyPair>, PkiError> {
        Ok(CertifiedIssuer::self_signed(parameters(&self.cluster), KeyPair::generate_for(&PKCS_ED25519)?)?)
    }
}

/// The key pair of a new node, which has no certificate yet.
#[derive(Debug)]
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a key pair.
    ///
    /// # Errors
    /// [`PkiError`] if there is no source of randomness.
    pub fn generate() -> Result<Self, PkiError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ED25519)?))
    }

    /// Reads a key pair from the text of [`NodeKey::to_pem`].
    ///
    /// # Errors
    /// [`PkiError`] if the text is not an Ed25519 key.
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        Ok(Self(KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ED25519)?))
    }

    /// The private key as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The public key.
    #[must_use]
    pub fn public(&self) -> [u8; 32] {
        raw(&self.0)
    }
}

/// An Ed25519 public key has 32 bytes.
fn raw(key: &KeyPair) -> [u8; 32] {
    key.public_key_raw().first_chunk().copied().unwrap_or_default()
}

/// A public key without its private key.
struct PublicKey([u8; 32]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// The authority of a cluster, which issues the certificates of all nodes and clients.
pub struct CertificateAuthority {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    key: String,
}

/// A certificate with its key, as PEM.
#[derive(Clone)]
pub struct IssuedCertificate {
    pub certificate: String,
    pub key: String,
    /// The node's id, or `None` for a client.
    pub node: Option<NodeId>,
}

impl CertificateAuthority {
    /// Creates the authority of a new cluster.
    ///
    /// # Errors
    /// [`PkiError`] if the cluster's name is not ASCII, or there is no source of randomness.
    pub fn create(cluster: &str) -> Result<Self, PkiError> {
        Self::with_key(cluster, KeyPair::generate_for(&PKCS_ED25519)?)
    }

    /// The certificate of the authority whose key follows from a secret, and one that it has issued to a new node for a century.
    pub(crate) fn issue_from_secret(secret: &[u8; 32]) -> Result<(String, IssuedCertificate), PkiError> {
        // How PKCS #8 wraps the seed of an Ed25519 key (RFC 8410, section 7).
        const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        let seed = blake3::derive_key("gramme-transport: the key of an authority, version 1", secret);
        let ca = Self::with_key("secret", KeyPair::try_from([PKCS8_PREFIX, &seed].concat())?)?;
        let key = NodeKey::generate()?;
        let node = node_id_of(&key.0.subject_public_key_info());
        let names = vec![SanType::DnsName(SERVER_NAME.try_into()?)];
        let certificate = ca.issue(&key.0, &Role::Node(node), names, 100 * CERTIFICATE_LIFETIME)?;
        Ok((ca.certificate, IssuedCertificate { certificate, key: key.to_pem(), node: Some(node) }))
    }

    fn with_key(cluster: &str, key: KeyPair) -> Result<Self, PkiError> {
        let key_pem = key.serialize_pem();
        let certified = CertifiedIssuer::self_signed(parameters(cluster), key)?;
        let certificate = certified.pem();
        Self::load(cluster, certificate, key_pem)
    }

    /// Loads an authority from [`CertificateAuthority::certificate`] and [`CertificateAuthority::key`].
    ///
    /// # Errors
    /// [`PkiError`] if the key is invalid.
    pub fn load(
        cluster: &str,
        certificate: impl Into<String>,
        key: impl Into<String>,
    ) -> Result<Self, PkiError> {
        let (certificate, key) = (certificate.into(), key.into());
        let issuer = Issuer::new(parameters(cluster), KeyPair::from_pem(&key)?);
        Ok(Self { cluster: cluster.to_owned(), issuer, certificate, key })
    }

    /// The certificate that nodes and clients trust, as PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The private key, as PEM. Anybody who has it can join the cluster.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Identifies this authority for machines without a certificate.
    #[must_use]
    pub fn trust_anchor(&self) -> TrustAnchor {
        TrustAnchor { cluster: self.cluster.clone(), key: raw(self.issuer.key()) }
    }

    /// Issues a certificate for a new node, with a new key.
    ///
    /// # Errors
    /// [`PkiError`] if there is no source of randomness.
    pub fn issue_node(&self, hosts: &[String]) -> Result<IssuedCertificate, PkiError> {
        self.renew_node(&NodeKey::generate()?.to_pem(), hosts)
    }

    /// Issues another certificate for the same key, so that the node keeps its id. `hosts` are the names and IP addresses of the
    /// machine, for clients that only know those.
    ///
    /// # Errors
    /// [`PkiError`] if the text is not an Ed25519 key, or a host is not ASCII.
    pub fn renew_node(&self, key: &str, hosts: &[String]) -> Result<IssuedCertificate, PkiError> {
        let (node, certificate) = self.sign_node_key(NodeKey::from_pem(key)?.public(), hosts)?;
        Ok(IssuedCertificate { certificate, key: key.to_owned(), node: Some(node) })
    }

    /// Issues a node's certificate, as PEM, for this public key and these hosts.
    ///
    /// # Errors
    /// [`PkiError`] if the cluster's name or a host is not ASCII.
    pub fn sign_node_key(&self, key: [u8; 32], hosts: &[String]) -> Result<(NodeId, String), PkiError> {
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

    /// Issues a client's certificate for a year. It cannot be used as a node's, because it has no server name and is not valid for
    /// servers.
    ///
    /// # Errors
    /// [`PkiError`] if the name is not ASCII, or there is no source of randomness.
    pub fn issue_client(&self, name: &str) -> Result<IssuedCertificate, PkiError> {
        self.issue_client_for(name, CERTIFICATE_LIFETIME)
    }

    /// Issues a client's certificate that is valid for this time from now on.
    ///
    /// # Errors
    /// [`PkiError`] if the name is not ASCII, or there is no source of randomness.
    pub fn issue_client_for(&self, name: &str, lifetime: Duration) -> Result<IssuedCertificate, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let certificate = self.issue(&key, &Role::Client(name.to_owned()), Vec::new(), lifetime)?;
        Ok(IssuedCertificate { certificate, key: key.serialize_pem(), node: None })
    }

    /// Signs a certificate.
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
        // After a change of the authority there are two of one name. Some clients would only try the first.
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
        set_validity(&mut parameters);
        let now = unix_time();
        parameters.not_after = date_time_ymd(1970, 1, 1) + now + lifetime;
        Ok(parameters.signed_by(key, &self.issuer)?.pem())
    }
}

/// A node's id: the first 64 bits of the hash of its public key, a DER `SubjectPublicKeyInfo`.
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
    set_validity(&mut parameters);
    parameters
}

/// An authority is valid for a century, because nothing renews it.
fn set_validity(parameters: &mut CertificateParams) {
    parameters.not_before = date_time_ymd(2024, 1, 1);
    parameters.not_after = date_time_ymd(2124, 1, 1);
}

/// The time in certificates.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
