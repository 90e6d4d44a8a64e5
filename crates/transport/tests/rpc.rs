//! Tests of a server and its clients over real sockets on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_transport::raw::{Client, Connector, MAX_FRAME_BYTES};
use gramme_transport::{
    CallError, CertificateAuthority, ConnectError, Credentials, IssuedCertificate, Pool, Request,
    RequestError, Role, Server,
};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn credentials(ca: &CertificateAuthority, issued: &IssuedCertificate) -> Arc<Credentials> {
    let [trusted, certificate, key] = [ca.certificate(), &issued.certificate, &issued.key].map(str::as_bytes);
    Credentials::from_pem(trusted, certificate, key).expect("its own certificate").into()
}

fn node(ca: &CertificateAuthority) -> Arc<Credentials> {
    credentials(ca, &ca.issue_node(&[]).expect("a node"))
}

fn client(ca: &CertificateAuthority, name: &str) -> Arc<Credentials> {
    credentials(ca, &ca.issue_client(name).expect("a client"))
}

/// Replies with the client's name and the request body. Never replies to the request `silence`.
async fn echo_handler(request: Request) -> Result<Bytes, Box<dyn std::error::Error + Send + Sync>> {
    if request.body == "silence" {
        std::future::pending::<()>().await;
    }
    let Role::Client(name) = request.from else { panic!("only clients send requests") };
    Ok([name.as_bytes(), b": ", &request.body].concat().into())
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[tokio::test]
async fn calls_succeed_and_reconnect_after_server_restart() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let server = Server::bind(local(0), node(&ca)).expect("a free port");
    let address = server.address().expect("a bound socket");
    let serving = tokio::spawn(server.serve(echo_handler));
    let ann = Pool::new(client(&ca, "ann"));
    assert_eq!(ann.call(address, "hello", TEST_TIMEOUT).await.expect("a response"), "ann: hello");
    let large = vec![b'x'; 1 << 20];
    assert_eq!(
        ann.call(address, large.clone(), TEST_TIMEOUT).await.expect("a response").len(),
        large.len() + 5
    );
    // A request that never gets a reply does not block other requests.
    let (silent, other) = tokio::join!(
        ann.call(address, "silence", Duration::from_millis(200)),
        ann.call(address, "and you?", TEST_TIMEOUT)
    );
    assert!(matches!(silent, Err(RequestError::Call(CallError::Unknown))), "{silent:?}");
    assert_eq!(other.expect("a response"), "ann: and you?");

    serving.abort();
    drop(serving.await);
    // The port is free when the old endpoint is gone.
    let bound = async {
        loop {
            match Server::bind(address, node(&ca)) {
                Ok(server) => break server,
                Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    tokio::spawn(tokio::time::timeout(TEST_TIMEOUT, bound).await.expect("in time").serve(echo_handler));
    let succeeded = async {
        loop {
            // Calls fail until the client notices that the old connection is dead.
            if let Ok(reply) = ann.call(address, "back?", Duration::from_secs(1)).await {
                break reply;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, succeeded).await.expect("in time"), "ann: back?");
}

/// All replies arrive even if their total size exceeds the send buffers.
#[tokio::test]
async fn concurrent_large_replies_are_not_lost() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let server = Server::bind(local(0), node(&ca)).expect("a free port");
    let address = server.address().expect("a bound socket");
    tokio::spawn(server.serve(|_| async { Ok(vec![b'x'; 1 << 20]) }));
    let ann = Pool::new(client(&ca, "ann"));
    let calls: Vec<_> = (0..150).map(|_| (ann.clone(), 3 * TEST_TIMEOUT)).collect();
    let calls = calls
        .into_iter()
        .map(|(ann, timeout)| tokio::spawn(async move { ann.call(address, "", timeout).await }));
    for call in calls.collect::<Vec<_>>() {
        assert_eq!(call.await.expect("no panic").expect("a reply").len(), 1 << 20);
    }
}

/// The server aborts a request's handler when the call is canceled or the server stops.
#[tokio::test]
async fn handler_is_aborted_when_call_is_canceled() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let server = Server::bind(local(0), node(&ca)).expect("a free port");
    let address = server.address().expect("a bound socket");
    assert!(Server::bind(local(0), client(&ca, "ann")).is_err());
    let running = Arc::new(());
    let token = Arc::clone(&running);
    let serving = tokio::spawn(server.serve(move |_| {
        let token = Arc::clone(&token);
        async move {
            std::future::pending::<()>().await;
            drop(token);
            Ok("")
        }
    }));
    let ann = Pool::new(client(&ca, "ann"));
    let wait_for_count = async |count| {
        let reached = async {
            while Arc::strong_count(&running) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, reached).await.expect("in time");
    };
    // The server's closure and the test each hold one reference to `running`. 4,096 requests of this size
    // exceed a connection's receive buffer.
    let call = |ann: Pool| {
        tokio::spawn(async move { ann.call(address, &[0; 20_000][..], TEST_TIMEOUT * 100).await })
    };
    let cancelled = call(ann.clone());
    let other = call(ann.clone());
    wait_for_count(4).await;
    cancelled.abort();
    wait_for_count(3).await;
    other.abort();
    wait_for_count(2).await;
    // A full server rejects new requests but still processes cancellations.
    let mut calls = Vec::new();
    while calls.len() < 4_096 {
        calls.extend((0..256).map(|_| call(ann.clone())));
        wait_for_count(2 + calls.len()).await;
    }
    let rejected = Pool::new(client(&ca, "bob")).call(address, "", TEST_TIMEOUT).await;
    assert!(matches!(rejected, Err(RequestError::Busy)), "{rejected:?}");
    for call in &calls[1..] {
        call.abort();
    }
    wait_for_count(3).await;
    serving.abort();
    wait_for_count(1).await;
}

#[tokio::test]
async fn client_of_other_ca_is_rejected() {
    let ca = CertificateAuthority::create("test").expect("one");
    let other = CertificateAuthority::create("test").expect("another");
    let server = Server::bind(local(0), node(&ca)).expect("a free port");
    let address = server.address().expect("a bound socket");
    tokio::spawn(server.serve(echo_handler));
    let rejected = Pool::new(client(&other, "eve")).call(address, "", TEST_TIMEOUT).await;
    assert!(matches!(rejected, Err(RequestError::Connect(ConnectError::Failed(_)))), "{rejected:?}");
}

#[tokio::test]
async fn shared_secret_authenticates_and_errors_report_request_stage() {
    let from_secret = |secret| Credentials::from_secret([secret; 32]).expect("randomness");
    let server = Server::bind(local(0), from_secret(1)).expect("a free port");
    let address = format!("localhost:{}", server.address().expect("a bound socket").port());
    tokio::spawn(server.serve(|request| {
        assert!(!request.body.is_empty());
        async move { Ok(vec![0; str::from_utf8(&request.body)?.parse()?]) }
    }));
    let pool = Pool::new(from_secret(1));
    let call =
        async |body: String| pool.call(&address, body, TEST_TIMEOUT).await.map_err(|error| error.to_string());
    assert_eq!(call("2".into()).await, Ok(vec![0, 0].into()));
    let failed = |reason| Err(format!("the server returned an error: {reason}"));
    assert_eq!(call(String::new()).await, failed("the handler panicked"));
    assert_eq!(call("two".into()).await, failed("invalid digit found in string"));
    assert_eq!(call((MAX_FRAME_BYTES + 1).to_string()).await, failed("the response is too large"));
    let unauthenticated = Pool::new(from_secret(2)).call(&address, "2", TEST_TIMEOUT).await;
    assert!(
        matches!(unauthenticated, Err(RequestError::Connect(ConnectError::Failed(_)))),
        "{unauthenticated:?}"
    );
    let silent = std::net::UdpSocket::bind(local(0)).expect("a free port");
    let unsent = pool.call(silent.local_addr().expect("a socket"), "2", Duration::from_millis(10)).await;
    assert!(matches!(unsent, Err(RequestError::Connect(ConnectError::TimedOut))), "{unsent:?}");
}

#[tokio::test]
async fn client_reconnects_in_background() {
    let secret = Credentials::from_secret([7; 32]).expect("credentials");
    let server = Server::bind(local(0), Arc::clone(&secret)).expect("a free port");
    let client =
        Client::new(&Connector::new(secret), None, vec![server.address().expect("a socket").to_string()]);
    assert!(!client.is_disconnected());
    client.rpc().await.expect("a connection").connection().close("lost");
    assert!(client.is_disconnected());
    let found = async {
        while client.is_disconnected() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, found).await.expect("in time");
}

#[tokio::test]
async fn client_uses_responding_address_and_closes_connection_on_drop() {
    let ca = CertificateAuthority::create("test").expect("a CA");
    let server = Server::bind(local(0), node(&ca)).expect("a free port");
    let silent = std::net::UdpSocket::bind(local(0)).expect("a free port");
    let addresses = [silent.local_addr(), server.address()].map(|bound| bound.expect("a socket").to_string());
    tokio::spawn(server.serve(echo_handler));
    let connector = Connector::new(client(&ca, "ann"));
    let ann = Client::new(&connector, None, addresses.into());
    let connection = ann.rpc().await.expect("one address responds").connection().clone();
    drop(ann);
    tokio::time::timeout(TEST_TIMEOUT, connection.closed())
        .await
        .expect("closed although the connector still exists");
}
