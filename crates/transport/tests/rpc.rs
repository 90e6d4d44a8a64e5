//! A server and its clients over real sockets on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_transport::{
    Authority, CallError, Client, ConnectError, Credentials, Dialler, Issued, MAX_FRAME, Pool, Request,
    RequestError, Role, Server,
};

const LONG: Duration = Duration::from_secs(20);

fn credentials(authority: &Authority, issued: &Issued) -> Arc<Credentials> {
    let [trusted, certificate, key] =
        [authority.certificate(), &issued.certificate, &issued.key].map(str::as_bytes);
    Credentials::from_pem(trusted, certificate, key).expect("its own certificate").into()
}

fn node(authority: &Authority) -> Arc<Credentials> {
    credentials(authority, &authority.issue_node(&[]).expect("a node"))
}

fn client(authority: &Authority, name: &str) -> Arc<Credentials> {
    credentials(authority, &authority.issue_client(name).expect("a client"))
}

/// Says who asks, and what. Never answers `silence`.
async fn answer(request: Request) -> Result<Bytes, Box<dyn std::error::Error + Send + Sync>> {
    if request.body == "silence" {
        std::future::pending::<()>().await;
    }
    let Role::Client(name) = request.from else { panic!("only clients ask") };
    Ok([name.as_bytes(), b": ", &request.body].concat().into())
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[tokio::test]
async fn calls_are_answered_and_a_restarted_server_is_found_again() {
    let authority = Authority::found("test").expect("an authority");
    let server = Server::bind(local(0), node(&authority)).expect("a free port");
    let address = server.address().expect("a bound socket");
    let serving = tokio::spawn(server.serve(answer));
    let ann = Pool::new(client(&authority, "ann"));
    assert_eq!(ann.call(address, "hello", LONG).await.expect("an answer"), "ann: hello");
    let large = vec![b'x'; 1 << 20];
    assert_eq!(ann.call(address, large.clone(), LONG).await.expect("an answer").len(), large.len() + 5);
    // One that is never answered does not hold up the others.
    let (silent, other) = tokio::join!(
        ann.call(address, "silence", Duration::from_millis(200)),
        ann.call(address, "and you?", LONG)
    );
    assert!(matches!(silent, Err(RequestError::Call(CallError::Unknown))), "{silent:?}");
    assert_eq!(other.expect("an answer"), "ann: and you?");

    serving.abort();
    drop(serving.await);
    // The port is free when the old endpoint is gone.
    let bound = async {
        loop {
            match Server::bind(address, node(&authority)) {
                Ok(server) => break server,
                Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    tokio::spawn(tokio::time::timeout(LONG, bound).await.expect("in time").serve(answer));
    let answered = async {
        loop {
            // Calls fail until the client notices that the old connection is dead.
            if let Ok(reply) = ann.call(address, "back?", Duration::from_secs(1)).await {
                break reply;
            }
        }
    };
    assert_eq!(tokio::time::timeout(LONG, answered).await.expect("in time"), "ann: back?");
}

/// More than the send buffers hold.
#[tokio::test]
async fn no_reply_is_lost_when_many_are_large() {
    let authority = Authority::found("test").expect("an authority");
    let server = Server::bind(local(0), node(&authority)).expect("a free port");
    let address = server.address().expect("a bound socket");
    tokio::spawn(server.serve(|_| async { Ok(vec![b'x'; 1 << 20]) }));
    let ann = Pool::new(client(&authority, "ann"));
    let calls: Vec<_> = (0..150).map(|_| (ann.clone(), 3 * LONG)).collect();
    let calls = calls
        .into_iter()
        .map(|(ann, within)| tokio::spawn(async move { ann.call(address, "", within).await }));
    for call in calls.collect::<Vec<_>>() {
        assert_eq!(call.await.expect("no panic").expect("a reply").len(), 1 << 20);
    }
}

/// Counts how many handlers run.
#[tokio::test]
async fn work_ends_when_nobody_waits_for_it() {
    let authority = Authority::found("test").expect("an authority");
    let server = Server::bind(local(0), node(&authority)).expect("a free port");
    let address = server.address().expect("a bound socket");
    assert!(Server::bind(local(0), client(&authority, "ann")).is_err());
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
    let ann = Pool::new(client(&authority, "ann"));
    let until = async |count| {
        let reached = async {
            while Arc::strong_count(&running) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LONG, reached).await.expect("in time");
    };
    // The server's closure has one, the test another.
    // 4,096 of these are more than a link's receive buffer holds.
    let call = |ann: Pool| tokio::spawn(async move { ann.call(address, &[0; 20_000][..], LONG * 100).await });
    let (cancelled, other) = (call(ann.clone()), call(ann.clone()));
    until(4).await;
    cancelled.abort();
    until(3).await;
    other.abort();
    until(2).await;
    // A full server refuses, and still hears who gives up.
    let mut calls = Vec::new();
    while calls.len() < 4_096 {
        calls.extend((0..256).map(|_| call(ann.clone())));
        until(2 + calls.len()).await;
    }
    let refused = Pool::new(client(&authority, "bob")).call(address, "", LONG).await;
    assert!(matches!(refused, Err(RequestError::Busy)), "{refused:?}");
    calls[1..].iter().for_each(tokio::task::JoinHandle::abort);
    until(3).await;
    serving.abort();
    until(1).await;
}

#[tokio::test]
async fn strangers_are_not_served() {
    let (authority, other) =
        (Authority::found("test").expect("one"), Authority::found("test").expect("another"));
    let server = Server::bind(local(0), node(&authority)).expect("a free port");
    let address = server.address().expect("a bound socket");
    tokio::spawn(server.serve(answer));
    let refused = Pool::new(client(&other, "eve")).call(address, "", LONG).await;
    assert!(matches!(refused, Err(RequestError::Connect(ConnectError::Failed(_)))), "{refused:?}");
}

#[tokio::test]
async fn a_secret_lets_in_who_knows_it_and_an_error_says_how_far_a_request_got() {
    let of = |secret| Credentials::from_secret([secret; 32]).expect("randomness");
    let server = Server::bind(local(0), of(1)).expect("a free port");
    let address = format!("localhost:{}", server.address().expect("a bound socket").port());
    tokio::spawn(server.serve(|asked| {
        assert!(!asked.body.is_empty());
        async move { Ok(vec![0; str::from_utf8(&asked.body)?.parse()?]) }
    }));
    let pool = Pool::new(of(1));
    let call = async |body: String| pool.call(&address, body, LONG).await.map_err(|error| error.to_string());
    assert_eq!(call("2".into()).await, Ok(vec![0, 0].into()));
    let failed = |why| Err(format!("the server answered with an error: {why}"));
    assert_eq!(call(String::new()).await, failed("its handler has panicked"));
    assert_eq!(call("two".into()).await, failed("invalid digit found in string"));
    assert_eq!(call((MAX_FRAME + 1).to_string()).await, failed("its answer is too large"));
    let stranger = Pool::new(of(2)).call(&address, "2", LONG).await;
    assert!(matches!(stranger, Err(RequestError::Connect(ConnectError::Failed(_)))), "{stranger:?}");
    let silent = std::net::UdpSocket::bind(local(0)).expect("a free port");
    let unsent = pool.call(silent.local_addr().expect("a socket"), "2", Duration::from_millis(10)).await;
    assert!(matches!(unsent, Err(RequestError::Connect(ConnectError::TimedOut))), "{unsent:?}");
}

#[tokio::test]
async fn a_lost_server_is_found_again_without_a_call() {
    let secret = Credentials::from_secret([7; 32]).expect("credentials");
    let server = Server::bind(local(0), Arc::clone(&secret)).expect("a free port");
    let client =
        Client::new(&Dialler::new(secret), None, vec![server.address().expect("a socket").to_string()]);
    assert!(!client.look_if_lost());
    client.caller().await.expect("a link").link().close("lost");
    assert!(client.look_if_lost());
    let found = async {
        while client.look_if_lost() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LONG, found).await.expect("in time");
}

#[tokio::test]
async fn client_takes_the_address_that_answers_and_closes_its_link_at_its_end() {
    let authority = Authority::found("test").expect("an authority");
    let server = Server::bind(local(0), node(&authority)).expect("a free port");
    let silent = std::net::UdpSocket::bind(local(0)).expect("a free port");
    let addresses = [silent.local_addr(), server.address()].map(|bound| bound.expect("a socket").to_string());
    tokio::spawn(server.serve(answer));
    let dialler = Dialler::new(client(&authority, "ann"));
    let ann = Client::new(&dialler, None, addresses.into());
    let link = ann.caller().await.expect("one answers").link().clone();
    drop(ann);
    tokio::time::timeout(LONG, link.closed()).await.expect("closed, though the dialler is still there");
}
