//! Tests of brokers that are connected in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_wire::PeerMessage;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::SubscriptionKind::{Channel, Pattern, ShardChannel};
use crate::inbox::MAX_INBOX_BYTES;
use crate::subscriptions::MAX_PATTERNS;
use crate::{
    Broker, CloseReason, Link, MAX_PAYLOAD_BYTES, Message, PATIENCE, SWITCH_MASTER_CHANNEL, SubscribeError,
    Subscriber, SubscriptionFilter, SubscriptionKind,
};

const MEMORY_BYTES: u64 = 32 << 20;
const TICK: Duration = Duration::from_millis(250);
const MINUTE: Duration = Duration::from_secs(60);

/// One direction of a connection.
#[derive(Clone)]
struct TestLink {
    frames: mpsc::UnboundedSender<PeerMessage>,
    /// The number of frames that will be lost.
    losses: Arc<AtomicUsize>,
    is_congested: Arc<AtomicBool>,
}

impl TestLink {
    fn new(from: u64, to: &Arc<Broker>) -> Self {
        let (frames, mut sent) = mpsc::unbounded_channel();
        let to = Arc::clone(to);
        tokio::spawn(async move {
            while let Some(message) = sent.recv().await {
                to.receive(NodeId(from), message);
            }
        });
        Self { frames, losses: Arc::default(), is_congested: Arc::default() }
    }

    fn lose(&self, frames: usize) {
        self.losses.store(frames, Ordering::Relaxed);
    }
}

impl Link for TestLink {
    fn try_send(&self, message: &PeerMessage) -> bool {
        let mut body = Vec::new();
        message.encode(&mut body);
        assert!(
            !matches!(message, PeerMessage::Publish(_)) || body.len() <= 64 << 10,
            "it could be overtaken"
        );
        match self.losses.load(Ordering::Relaxed) {
            0 => self.frames.send(message.clone()).unwrap(),
            losses => self.lose(losses - 1),
        }
        true
    }

    fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }
}

/// Creates a broker that ticks, in a cluster whose other member is `other`.
fn node(run: u64, other: u64) -> Arc<Broker> {
    let broker = Broker::new(run, MEMORY_BYTES);
    let weak = Arc::downgrade(&broker);
    tokio::spawn(async move {
        while let Some(broker) = weak.upgrade() {
            broker.tick(&[NodeId(other)]);
            sleep(TICK).await;
        }
    });
    broker
}

/// Connects node 0 and node 1, and returns the link from the first to the second.
async fn connect(here: &Arc<Broker>, there: &Arc<Broker>) -> TestLink {
    let link = TestLink::new(0, there);
    here.set_links([(NodeId(1), link.clone())]);
    there.set_links([(NodeId(0), TestLink::new(1, here))]);
    sleep(TICK).await;
    link
}

fn disconnect(brokers: [&Arc<Broker>; 2]) {
    for broker in brokers {
        broker.set_links::<TestLink>([]);
    }
}

/// Returns two connected brokers, and the link from the first to the second.
async fn pair() -> ([Arc<Broker>; 2], TestLink) {
    let here = node(1, 1);
    let there = node(2, 0);
    let link = connect(&here, &there).await;
    ([here, there], link)
}

fn start(broker: &Arc<Broker>) {
    let broker = Arc::clone(broker);
    tokio::spawn(async move { broker.run().await });
}

fn subscribe(broker: &Arc<Broker>, kind: SubscriptionKind, name: &str) -> Subscriber {
    let mut subscriber = broker.subscriber("client".to_owned(), 1).unwrap();
    subscriber.subscribe(kind, &[name.to_owned().into()]).unwrap();
    subscriber
}

fn message(channel: &str, payload: impl Into<Bytes>) -> Message {
    Message { database: 0, is_sharded: false, channel: channel.to_owned().into(), payload: payload.into() }
}

fn filter(names: &[&'static str], pattern: &'static str, databases: u16) -> SubscriptionFilter {
    let names = names.iter().copied().map(Bytes::from).collect();
    SubscriptionFilter { kind: Channel, databases, names, pattern: pattern.into() }
}

async fn next_payload(subscriber: &Subscriber) -> Bytes {
    timeout(MINUTE, subscriber.inbox().ready()).await.unwrap();
    let mut payload = Vec::new();
    loop {
        let delivery = subscriber.try_recv().unwrap();
        assert_eq!(delivery.is_first(), payload.is_empty());
        payload.extend_from_slice(delivery.part());
        if delivery.is_last() {
            return payload.into();
        }
    }
}

/// Waits for a minute, and returns which subscribers were closed because of a gap.
async fn gaps<const N: usize>(subscribers: [&Subscriber; N]) -> [bool; N] {
    sleep(MINUTE).await;
    subscribers.map(|subscriber| subscriber.inbox().close_reason() == Some(CloseReason::Gap))
}

#[tokio::test(start_paused = true)]
async fn message_reaches_matching_subscribers_that_may_read_its_database() {
    let ([here, there], _) = pair().await;
    start(&there);
    let named = subscribe(&here, Channel, "ab");
    let remote = subscribe(&there, Pattern, "a*");
    let sharded = subscribe(&here, ShardChannel, "ab");
    assert_eq!(here.publish(Message { database: 1, ..message("ab", "secret") }).await, 0);
    assert_eq!(here.publish(Message { is_sharded: true, ..message("ab", "shard") }).await, 1);
    assert_eq!(here.publish(message("ab", "plain")).await, 1);
    for (subscriber, payload) in [(&named, "plain"), (&remote, "plain"), (&sharded, "shard")] {
        assert_eq!(next_payload(subscriber).await, payload);
        assert!(subscriber.try_recv().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_message_is_not_delivered_after_unsubscribing() {
    let broker = Broker::new(1, MEMORY_BYTES);
    let mut subscriber = subscribe(&broker, Channel, "a");
    broker.publish(message("a", "late")).await;
    subscriber.unsubscribe(Channel, b"a");
    assert!(subscriber.try_recv().is_none());
    assert_eq!((broker.stats().pubsub_channels, broker.stats().pubsub_backlog_bytes), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn largest_messages_arrive_in_order_and_close_no_subscriber() {
    let ([here, there], link) = pair().await;
    link.is_congested.store(true, Ordering::Relaxed);
    start(&there);
    let local = subscribe(&here, Channel, "a");
    let mut remote = subscribe(&there, Channel, "a");
    remote.subscribe(Pattern, &["*".into(), "a*".into(), "?".into()]).unwrap();
    let largest = Bytes::from(b"0123456".repeat(MAX_PAYLOAD_BYTES / 7 + 1)).slice(..MAX_PAYLOAD_BYTES);
    let payloads = [largest.clone(), Bytes::new(), largest.slice(1..), "small".into()];
    for payload in &payloads {
        here.publish(message("a", payload.clone())).await;
    }
    assert_eq!(gaps([&remote]).await, [false]);
    for payload in &payloads {
        for subscriber in [&local, &remote, &remote, &remote, &remote] {
            assert!(next_payload(subscriber).await == *payload);
        }
    }
    assert_eq!((here.stats().pubsub_backlog_bytes, there.stats().pubsub_backlog_bytes), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn lost_frames_and_replaced_connection_lose_no_message() {
    let ([here, there], link) = pair().await;
    start(&there);
    let subscriber = subscribe(&there, Channel, "a");
    let large = Bytes::from(vec![7; 100_000]);
    // No later fragment reveals the second loss.
    for (payload, losses) in [(large, 2), ("last".into(), 1)] {
        link.lose(losses);
        here.publish(message("a", payload.clone())).await;
        assert!(next_payload(&subscriber).await == payload);
    }
    link.lose(usize::MAX);
    here.publish(message("a", "in flight")).await;
    disconnect([&here, &there]);
    here.publish(message("a", "unsent")).await;
    sleep(PATIENCE / 2).await;
    let later = subscribe(&there, Channel, "a");
    connect(&here, &there).await;
    assert_eq!(next_payload(&subscriber).await, "in flight");
    assert_eq!(next_payload(&subscriber).await, "unsent");
    assert_eq!(gaps([&subscriber, &later]).await, [false, false]);
    assert!(subscriber.try_recv().is_none() && later.try_recv().is_none());
    // An idle node sends nothing.
    let link = connect(&here, &there).await;
    link.lose(1);
    sleep(MINUTE).await;
    assert_eq!(link.losses.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn busy_receiver_gets_refused_messages_later() {
    let ([here, there], _) = pair().await;
    let subscriber = subscribe(&there, Channel, "a");
    let payload = |number: u8| Bytes::from(vec![number; 100_000]);
    for number in 0..20 {
        here.publish(message("a", payload(number))).await;
    }
    sleep(TICK).await;
    start(&there);
    for number in 0..20 {
        assert!(next_payload(&subscriber).await == payload(number));
    }
}

#[tokio::test(start_paused = true)]
async fn full_log_delays_publisher_and_then_closes_affected_subscribers() {
    let ([here, there], link) = pair().await;
    start(&there);
    let named = subscribe(&there, Channel, "a");
    let by_pattern = subscribe(&there, Pattern, "a*");
    let other = subscribe(&there, Channel, "b");
    let started_at = Instant::now();
    link.lose(usize::MAX);
    here.publish(message("a", vec![0; 2 << 20])).await;
    here.publish(message("b", "kept")).await;
    assert_eq!(started_at.elapsed().as_secs(), PATIENCE.as_secs());
    link.lose(0);
    assert_eq!(gaps([&named, &by_pattern, &other]).await, [true, true, false]);
    assert_eq!(next_payload(&other).await, "kept");
    let dropped = here.stats().pubsub_messages_dropped;
    let stats = there.stats();
    assert!(dropped > 0);
    assert_eq!((stats.pubsub_messages_missed, stats.pubsub_gap_disconnects), (dropped, 2));
}

#[tokio::test(start_paused = true)]
async fn publisher_stops_waiting_for_unreachable_node() {
    let ([here, there], link) = pair().await;
    link.lose(usize::MAX);
    here.publish(message("a", vec![0; 2 << 20])).await;
    let mut waiting = std::pin::pin!(here.publish(message("a", "next")));
    assert!(timeout(TICK, &mut waiting).await.is_err());
    disconnect([&here, &there]);
    assert_eq!(timeout(TICK, waiting).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn publisher_waits_briefly_for_lossy_node_whose_subscribers_are_told() {
    let ([here, there], link) = pair().await;
    start(&there);
    let subscriber = subscribe(&there, Channel, "a");
    link.lose(usize::MAX);
    here.publish(message("a", vec![0; 2 << 20])).await;
    let mut waiting = std::pin::pin!(here.publish(message("a", "next")));
    here.set_lossy(&[NodeId(1)]);
    assert!(timeout(TICK / 2, &mut waiting).await.is_err());
    assert_eq!(timeout(TICK, waiting).await, Ok(0));
    link.lose(0);
    assert_eq!(gaps([&subscriber]).await, [true]);
}

#[tokio::test(start_paused = true)]
async fn partition_closes_subscribers_once_and_afterward_only_affected_ones() {
    // The sender cannot list 1,000 channels.
    for (channels, is_other_closed) in [(1, false), (1_000, true)] {
        let ([here, there], _) = pair().await;
        start(&there);
        let before = subscribe(&there, Channel, "0");
        let sentinel = subscribe(&there, Channel, SWITCH_MASTER_CHANNEL);
        disconnect([&here, &there]);
        assert_eq!(gaps([&before, &sentinel]).await, [true, false]);
        let during = subscribe(&there, Channel, "0");
        let other = subscribe(&there, Channel, "other");
        for channel in 0..channels {
            here.publish(message(&channel.to_string(), "lost")).await;
        }
        assert_eq!(gaps([&during, &other]).await, [false, false]);
        let after = subscribe(&there, Channel, "0");
        connect(&here, &there).await;
        assert_eq!(gaps([&during, &other, &after]).await, [true, is_other_closed, false]);
        here.publish(message("0", "next")).await;
        assert_eq!(next_payload(&after).await, "next");
    }
}

#[tokio::test(start_paused = true)]
async fn restart_closes_subscribers_unless_node_has_finished() {
    for (is_finished, downtime) in [(false, TICK), (true, TICK), (true, MINUTE)] {
        let ([here, there], link) = pair().await;
        start(&there);
        let subscriber = subscribe(&there, Channel, "a");
        link.lose(1);
        here.publish(message("a", "last")).await;
        while is_finished && !here.finish() {
            sleep(TICK).await;
        }
        disconnect([&here, &there]);
        sleep(downtime).await;
        connect(&node(3, 1), &there).await;
        assert_eq!(gaps([&subscriber]).await, [!is_finished]);
        assert_eq!(subscriber.try_recv().is_some(), is_finished);
    }
}

/// A process on a copy of a node's directory is accepted only while the original is silent.
#[tokio::test(start_paused = true)]
async fn return_of_earlier_run_closes_subscribers_and_resumes_its_stream() {
    let ([original, there], _) = pair().await;
    start(&there);
    let copy = node(3, 1);
    disconnect([&original, &there]);
    connect(&copy, &there).await;
    let subscriber = subscribe(&there, Channel, "a");
    disconnect([&copy, &there]);
    connect(&original, &there).await;
    assert_eq!(gaps([&subscriber]).await, [true]);
    let later = subscribe(&there, Channel, "a");
    original.publish(message("a", "new")).await;
    assert_eq!(next_payload(&later).await, "new");
}

#[tokio::test(start_paused = true)]
async fn sender_reverted_to_memory_snapshot_starts_new_run() {
    let ([here, there], _) = pair().await;
    start(&there);
    let subscriber = subscribe(&there, Channel, "a");
    here.publish(message("a", "old")).await;
    assert_eq!(next_payload(&subscriber).await, "old");
    disconnect([&here, &there]);
    let reverted = node(1, 1);
    connect(&reverted, &there).await;
    assert_eq!(gaps([&subscriber]).await, [true]);
    let later = subscribe(&there, Channel, "a");
    reverted.publish(message("a", "new")).await;
    assert_eq!(next_payload(&later).await, "new");
}

#[tokio::test(start_paused = true)]
async fn restarted_receiver_gets_messages_from_before_connection() {
    let ([here, old], _) = pair().await;
    here.publish(message("a", "old")).await;
    sleep(2 * TICK).await;
    disconnect([&here, &old]);
    let there = node(3, 0);
    start(&there);
    let subscriber = subscribe(&there, Channel, "a");
    here.publish(message("a", "new")).await;
    connect(&here, &there).await;
    assert_eq!(next_payload(&subscriber).await, "new");
}

#[tokio::test(start_paused = true)]
async fn removal_of_unreachable_member_closes_subscribers() {
    let broker = Broker::new(1, MEMORY_BYTES);
    for _ in 0..2 {
        broker.tick(&[NodeId(1)]);
        sleep(PATIENCE).await;
    }
    for is_closed in [true, false] {
        let subscriber = subscribe(&broker, Channel, "a");
        broker.tick(&[]);
        assert_eq!(gaps([&subscriber]).await, [is_closed]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_slow_subscribers_are_closed_and_backlog_is_bounded() {
    // One subscriber reaches its own limit. Many reach that of the node first.
    for (channels, limit) in [(1, MAX_INBOX_BYTES as u64), (16, MEMORY_BYTES / 2)] {
        let broker = Broker::new(1, MEMORY_BYTES);
        let payload = Bytes::from(vec![0; 50_000]);
        let slow: Vec<_> = (0..channels).map(|at| subscribe(&broker, Channel, &at.to_string())).collect();
        let fast = subscribe(&broker, Pattern, "*");
        for number in 0..200 * channels {
            broker.publish(message(&(number % channels).to_string(), payload.clone())).await;
            assert!(fast.try_recv().is_some() && broker.stats().pubsub_backlog_bytes <= limit);
        }
        for subscriber in &slow {
            assert_eq!(subscriber.inbox().waiting(), (0, 0));
        }
        assert_eq!(broker.stats().pubsub_backlog_bytes, 0);
    }
}

#[test]
fn subscriptions_are_limited_and_fail_as_a_whole() {
    let broker = Broker::new(1, MEMORY_BYTES);
    let mut subscriber = subscribe(&broker, Pattern, "kept");
    let names = |count: u64| (0..count).map(|number| Bytes::from(number.to_string())).collect::<Vec<_>>();
    assert_eq!(subscriber.subscribe(Pattern, &names(MAX_PATTERNS)), Err(SubscribeError::TooManyPatterns));
    assert_eq!(subscriber.subscribe(Channel, &names(40_000)), Err(SubscribeError::Memory));
    assert_eq!(subscriber.subscribe(Channel, &[vec![0; 1_025].into()]), Err(SubscribeError::NameTooLong));
    assert_eq!((broker.stats().pubsub_patterns, broker.stats().pubsub_channels), (1, 0));
    assert_eq!(subscriber.subscribe(Pattern, &["kept".into(), "new".into()]), Ok(vec![1, 2]));
    drop(subscriber);
    assert_eq!(broker.stats(), crate::Stats::default());
}

#[tokio::test(start_paused = true)]
async fn counts_include_nodes_that_reply_and_hide_other_databases() {
    let ([here, there], _) = pair().await;
    let mut many = subscribe(&there, Channel, "a");
    many.subscribe(Channel, &(0..600).map(|number| format!("n{number}").into()).collect::<Vec<Bytes>>())
        .unwrap();
    let _local = subscribe(&here, Channel, "a");
    assert_eq!(here.count(filter(&["a"], "", 1)).await, Ok([(Bytes::from("a"), 1)].into()));
    start(&there);
    assert_eq!(here.count(filter(&["a", "a", "b"], "", 1)).await, Ok([(Bytes::from("a"), 2)].into()));
    assert_eq!(here.count(filter(&[], "n*", 1)).await.unwrap().len(), 600);
    many.set_databases(3);
    assert!(here.count(filter(&[], "*", 2)).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn patterns_are_limited_by_cost_and_matched_only_for_readable_databases() {
    let broker = Broker::new(1, MEMORY_BYTES);
    let mut subscriber = broker.subscriber("other".to_owned(), 2).unwrap();
    let costly = |number: usize| Bytes::from(format!("*{}b{number}", "?".repeat(240)));
    let admitted = (0..3_000).take_while(|at| subscriber.subscribe(Pattern, &[costly(*at)]).is_ok()).count();
    assert_eq!(admitted, 12);
    // Matching these patterns would make the publisher yield.
    let long = message(&format!("{}b0", "a".repeat(1_000)), "m");
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(std::pin::pin!(broker.publish(long.clone())).poll(&mut context).is_ready());
    subscriber.set_databases(3);
    assert_eq!(broker.publish(long).await, 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_listings_wait_once_for_a_frozen_node_and_include_the_others() {
    let [here, healthy, frozen] = [1, 2, 3].map(|run| Broker::new(run, MEMORY_BYTES));
    let link = TestLink::new;
    here.set_links([(NodeId(1), link(0, &healthy)), (NodeId(2), link(0, &frozen))]);
    healthy.set_links([(NodeId(0), link(1, &here))]);
    start(&healthy);
    let mut subscriber = subscribe(&healthy, Channel, "a");
    subscriber
        .subscribe(Channel, &(0..2_000).map(|number| format!("n{number}").into()).collect::<Vec<Bytes>>())
        .unwrap();
    // Large results take turns, but are complete.
    for (pattern, names, max_seconds) in [("a", 1, 1), ("n*", 2_000, 3)] {
        let started_at = Instant::now();
        let mut listings = tokio::task::JoinSet::new();
        for _ in 0..10 {
            let here = Arc::clone(&here);
            listings.spawn(async move { here.count(filter(&[], pattern, 1)).await.unwrap().len() });
        }
        assert_eq!(listings.join_all().await, [names; 10]);
        assert!(started_at.elapsed().as_secs() <= max_seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn one_query_finds_remote_receivers_by_name_and_pattern() {
    let ([here, there], link) = pair().await;
    start(&there);
    let _subscribers = [
        subscribe(&here, Channel, "local"),
        subscribe(&there, Channel, "named"),
        subscribe(&there, Pattern, "p*"),
    ];
    let messages = ["local", "named", "pattern", "other"].map(|channel| message(channel, ""));
    let mut query = here.ask_for_receivers(&messages).unwrap();
    assert_eq!(messages.each_ref().map(|message| query.covers(message)), [false, true, true, true]);
    for (channel, count) in [("other", 0), ("named", 1), ("pattern", 1)] {
        assert_eq!(query.count(channel.as_bytes()).await, count, "{channel}");
    }
    // The subscribers cannot read this database, and shard channels are separate.
    for unmatched in [
        Message { database: 1, ..message("named", "") },
        Message { is_sharded: true, ..message("pattern", "") },
    ] {
        assert!(!query.covers(&unmatched));
        assert_eq!(here.ask_for_receivers([&unmatched]).unwrap().count(&unmatched.channel).await, 0);
    }
    link.lose(1);
    assert_eq!(here.ask_for_receivers(&messages).unwrap().count(b"named").await, 0);
}
