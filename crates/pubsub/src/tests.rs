//! Tests of brokers that are connected in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_wire::PeerMessage;

use crate::SubscriptionKind::{Channel, Pattern, ShardChannel};
use crate::inbox::MAX_INBOX_BYTES;
use crate::subscriptions::MAX_PATTERNS;
use crate::{Broker, Link, Message, SubscribeError, Subscriber, SubscriptionFilter, SubscriptionKind};

const MEMORY_BYTES: u64 = 32 << 20;

struct TestLink {
    from: NodeId,
    to: Arc<Broker>,
    is_congested: Arc<AtomicBool>,
}

impl Link for TestLink {
    fn try_send(&self, message: &PeerMessage) -> bool {
        self.to.receive(self.from, message.clone());
        true
    }

    fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }
}

/// Returns two connected brokers, and the flag that makes their connection congested.
fn pair() -> ([Arc<Broker>; 2], Arc<AtomicBool>) {
    let (brokers, flag) =
        ([1, 2].map(|run| Broker::new(run, MEMORY_BYTES)), Arc::new(AtomicBool::new(false)));
    for (own, other) in [(0, 1), (1, 0)] {
        let (to, is_congested) = (Arc::clone(&brokers[other]), Arc::clone(&flag));
        brokers[own]
            .set_links([(NodeId(other as u64), TestLink { from: NodeId(own as u64), to, is_congested })]);
    }
    (brokers, flag)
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
    subscriber.inbox().ready().await;
    subscriber.try_recv().unwrap().message().payload.clone()
}

#[tokio::test(start_paused = true)]
async fn message_reaches_matching_subscribers_that_may_read_its_database() {
    let ([here, there], _) = pair();
    start(&there);
    let (named, remote) = (subscribe(&here, Channel, "ab"), subscribe(&there, Pattern, "a*"));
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
async fn congested_connection_drops_messages_and_receiver_counts_them() {
    let ([here, there], is_congested) = pair();
    for state in [false, true, true, false] {
        is_congested.store(state, Ordering::Relaxed);
        here.publish(message("a", "m")).await;
    }
    assert_eq!((here.stats().pubsub_messages_dropped, there.stats().pubsub_messages_missed), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn only_slow_subscribers_are_closed_and_backlog_is_bounded() {
    // One subscriber reaches its own limit. Many reach that of the node first.
    for (channels, limit) in [(1, MAX_INBOX_BYTES as u64), (16, MEMORY_BYTES / 2)] {
        let (broker, payload) = (Broker::new(1, MEMORY_BYTES), Bytes::from(vec![0; 50_000]));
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
    let ([here, there], _) = pair();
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
    let link = |from: u64, to: &Arc<Broker>| TestLink {
        from: NodeId(from),
        to: Arc::clone(to),
        is_congested: Arc::default(),
    };
    here.set_links([(NodeId(1), link(0, &healthy)), (NodeId(2), link(0, &frozen))]);
    healthy.set_links([(NodeId(0), link(1, &here))]);
    start(&healthy);
    let mut subscriber = subscribe(&healthy, Channel, "a");
    subscriber
        .subscribe(Channel, &(0..2_000).map(|number| format!("n{number}").into()).collect::<Vec<Bytes>>())
        .unwrap();
    // Large results take turns, but are complete.
    for (pattern, names, max_seconds) in [("a", 1, 1), ("n*", 2_000, 3)] {
        let (started_at, mut listings) = (tokio::time::Instant::now(), tokio::task::JoinSet::new());
        for _ in 0..10 {
            let here = Arc::clone(&here);
            listings.spawn(async move { here.count(filter(&[], pattern, 1)).await.unwrap().len() });
        }
        assert_eq!(listings.join_all().await, [names; 10]);
        assert!(started_at.elapsed().as_secs() <= max_seconds);
    }
}
