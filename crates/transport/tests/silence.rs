//! How soon it is noticed that the other side has gone without a word, on a network with a clock of its own.

use std::net::SocketAddr;
use std::time::Duration;

use gramme_transport::sim::{Conditions, Net};
use gramme_transport::{
    Authority, Caller, Credentials, Endpoint, Frame, Issued, Kind, LinkEvent, MAX_FRAME, Protocol,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

type Events = mpsc::Receiver<LinkEvent>;

fn side(net: &Net, port: u16, authority: &Authority, issued: &Issued) -> (Endpoint, Events) {
    let [trusted, certificate, key] =
        [authority.certificate(), &issued.certificate, &issued.key].map(str::as_bytes);
    let credentials = Credentials::from_pem(trusted, certificate, key).expect("credentials").into();
    let (sender, events) = mpsc::channel(64);
    let (address, listen) = (address(port), issued.node.map(|_| MAX_FRAME));
    let endpoint = Endpoint::in_memory(net, address, credentials, listen, sender, [port as u8; 32]);
    (endpoint.expect("an endpoint"), events)
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

async fn until(events: &mut Events, is_it: fn(&LinkEvent) -> bool) {
    while !is_it(&events.recv().await.expect("an event")) {}
}

/// Its last request may have been acknowledged, or lost just after an earlier one was acknowledged.
#[tokio::test(start_paused = true)]
async fn side_that_goes_during_a_call_is_lost_within_two_seconds() {
    let authority = Authority::found("test").expect("an authority");
    let node = authority.issue_node(&[]).expect("a node");
    let client = authority.issue_client("c").expect("a client");
    let calls = [(1, 30), (1, 0), (1 << 20, 0)];
    // At different times between two ticks.
    for (at, (size, stays)) in (0..).zip(calls.into_iter().cycle().take(12)) {
        let net = Net::new(1, Conditions::default());
        let (_server, mut received) = side(&net, 1, &authority, &node);
        let (dialler, mut events) = side(&net, 2, &authority, &client);
        let link = dialler.connect(address(1), Protocol::Client, None).await.expect("a link");
        sleep(Duration::from_millis(3_000 + 17 * at)).await;
        link.send(Frame::signal(Kind::Request, 1)).expect("room");
        until(&mut received, |event| matches!(event, LinkEvent::Frames { .. })).await;
        sleep(Duration::from_millis(10)).await;
        let caller = Caller::new(link);
        let gone = async {
            sleep(Duration::from_millis(stays)).await;
            net.unplug(address(1));
            let since = Instant::now();
            until(&mut events, |event| matches!(event, LinkEvent::Lost(_))).await;
            since.elapsed()
        };
        tokio::select! {
            biased;
            reply = caller.call(7, vec![0; size].into(), Duration::from_secs(60)) => panic!("{reply:?}"),
            after = gone => assert!(after < Duration::from_secs(2), "{size} bytes, {stays} ms: {after:?}"),
        }
    }
}
