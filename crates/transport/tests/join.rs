//! Tests of the join protocol: requests, trust anchors, and the restrictions on machines without a
//! certificate.

use std::net::SocketAddr;
use std::sync::Arc;

use gramme_transport::raw::{Endpoint, NodeKey, TrustAnchor, send_join_request};
use gramme_transport::{CertificateAuthority, ConnectError, Credentials};
use quinn::crypto::rustls::QuicClientConfig;
use rcgen::{KeyPair, SigningKey};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::sync::mpsc;

fn node(ca: &CertificateAuthority) -> (Endpoint, SocketAddr) {
    let issued = ca.issue_node(&[]).expect("a node");
    let credentials = Credentials::from_pem(
        ca.certificate().as_bytes(),
        issued.certificate.as_bytes(),
        issued.key.as_bytes(),
    );
    // The events are not read, because these tests establish no regular connections.
    let (events, _) = mpsc::channel(1);
    let credentials = Arc::new(credentials.expect("credentials"));
    let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), credentials, Some(1 << 20), events);
    let endpoint = endpoint.expect("an endpoint");
    let address = endpoint.local_address().expect("an address");
    (endpoint, address)
}

/// Replies to each join request with its body and its sender's key, except for `hush`, which gets no
/// reply.
fn serve_joins(endpoint: &Endpoint) {
    let (sender, mut requests) = mpsc::channel(4);
    endpoint.accept_joins(sender).expect("valid credentials");
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            if request.body != "hush" {
                let response = [&request.body[..], &request.key].concat();
                request.reply.send(response.into()).expect("the requester is waiting");
            }
        }
    });
}

#[tokio::test]
async fn join_request_succeeds_only_with_matching_trust_anchor() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let (endpoint, address) = node(&ca);
    let trust_anchor = ca.trust_anchor();
    let key = NodeKey::generate().expect("a key");
    assert!(
        send_join_request(address, &trust_anchor, &key, b"hello").await.is_err(),
        "the endpoint does not accept joins yet"
    );
    serve_joins(&endpoint);
    assert_eq!(
        send_join_request(address, &trust_anchor, &key, b"hello").await.expect("a reply"),
        [&b"hello"[..], &key.public()].concat()
    );
    let rejected = send_join_request(address, &trust_anchor, &key, b"hush").await.expect_err("no reply");
    assert!(rejected.to_string().contains("no answer"), "{rejected}");
    assert!(matches!(rejected, ConnectError::NoJoinReply(_)), "{rejected:?}");
    assert!(
        send_join_request(address, &trust_anchor, &key, &[0; 20_000]).await.is_err(),
        "the request is too large"
    );
    // Try another CA with the same cluster name, then the same CA with another cluster name.
    let other = CertificateAuthority::create("test").expect("a CA").trust_anchor();
    let renamed = TrustAnchor { cluster: "other".to_owned(), ..trust_anchor };
    for anchor in [other, renamed] {
        let error = send_join_request(address, &anchor, &key, b"hello").await.expect_err("another cluster");
        assert!(error.to_string().starts_with("the peer is a node of another cluster"), "{error}");
    }
}

async fn connect_without_certificate(
    ca: &CertificateAuthority,
    address: SocketAddr,
    protocol: &str,
) -> quinn::Connection {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.certificate().as_bytes()).expect("PEM")).expect("a root");
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(gramme_transport::ring_provider()));
    let tls = tls.with_protocol_versions(&[&rustls::version::TLS13]).expect("TLS 1.3");
    let mut tls = tls.with_root_certificates(roots).with_no_client_auth();
    tls.alpn_protocols = vec![protocol.into()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("QUIC")));
    let client = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("an endpoint");
    let connecting = client.connect_with(config, address, "node.gramme").expect("a valid name");
    connecting.await.expect("TLS accepts clients without a certificate while joins are enabled")
}

#[tokio::test]
async fn join_request_needs_signature_bound_to_key_and_connection() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let (endpoint, address) = node(&ca);
    serve_joins(&endpoint);
    let [victim, attacker] =
        [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
    let mut first_signature = None;
    for (signer, is_served) in [(Some(&victim), true), (Some(&attacker), false), (None, false)] {
        let connection = connect_without_certificate(&ca, address, "gramme-join/1").await;
        let mut challenge = [0; 32];
        connection.export_keying_material(&mut challenge, b"EXPORTER-gramme-join", b"").expect("a challenge");
        let signature = signer.map(|signer| signer.sign(&challenge).expect("a signature"));
        let signature = signature.or_else(|| first_signature.clone()).expect("a signature to replay");
        let (mut send, mut receive) = connection.open_bi().await.expect("a stream");
        let request = [victim.public_key_raw(), &[signature.len() as u8], &signature, b"hello"].concat();
        send.write_all(&request).await.expect("a write");
        send.finish().expect("an open stream");
        let reply = receive.read_to_end(100).await.unwrap_or_default();
        assert_eq!(reply.starts_with(b"hello"), is_served);
        first_signature.get_or_insert(signature);
    }
}

/// Machines without a certificate cannot use the node or client protocol, even if the endpoint accepts join
/// requests.
#[tokio::test]
async fn connection_without_certificate_is_rejected() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let (endpoint, address) = node(&ca);
    serve_joins(&endpoint);
    for protocol in ["gramme-node/1", "gramme-client/1"] {
        let connection = connect_without_certificate(&ca, address, protocol).await;
        let end = connection.closed().await.to_string();
        assert!(end.contains("bad certificate"), "{protocol}: {end}");
    }
}

#[test]
fn signed_node_key_yields_certificate_with_matching_node_id() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let key = NodeKey::generate().expect("a key");
    let (node, certificate) = ca.sign_node_key(key.public(), &[]).expect("a certificate");
    let pem = key.to_pem();
    let credentials =
        Credentials::from_pem(ca.certificate().as_bytes(), certificate.as_bytes(), pem.as_bytes());
    let credentials = credentials.expect("the certificate matches the key");
    assert_eq!(*credentials.role(), gramme_transport::Role::Node(node));
    let year = 365 * 86_400;
    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs();
    assert!((now + year - 60..=now + year).contains(&credentials.not_after()), "{}", credentials.not_after());
    assert_eq!(ca.renew_node(&pem, &[]).expect("another").node, Some(node));
}
