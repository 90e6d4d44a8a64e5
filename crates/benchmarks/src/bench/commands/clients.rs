//! The clients that send an action to a cluster. Each waits for a reply before it sends its next request.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_testkit::TestCluster;
use gramme_testkit::redis::{RawClient, concurrently, receive};
use parking_lot::Mutex;

use super::definition::{Action, SEPARATOR, Traffic};
use super::native::NativeClient;
use super::operation::Operation;
use super::{NODES, http};
use crate::bench::load::{Connections, EmptyReplies, Request};
use crate::bench::servers::Cluster;

/// The nodes to which the clients connect. Servers other than Gramme have only one address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    Node(usize),
    Spread,
}

impl Placement {
    /// Returns the index of the node to which the client with the given number connects.
    const fn node(self, client: usize) -> usize {
        match self {
            Self::Node(node) => node,
            Self::Spread => client % NODES,
        }
    }
}

/// A client that blocks its thread until an operation has completed.
type BlockingClient<'a> = Box<dyn FnMut(Operation) -> anyhow::Result<()> + Send + 'a>;

/// Connected clients.
pub(super) enum Clients<'a> {
    Redis { connections: Connections, template: &'static str, depth: usize, empty_replies: EmptyReplies },
    Blocking(Vec<BlockingClient<'a>>),
}

impl<'a> Clients<'a> {
    pub(super) fn connect(
        cluster: &'a Cluster,
        traffic: Traffic,
        placement: Placement,
    ) -> anyhow::Result<Self> {
        let Traffic { action, clients, depth, empty_replies } = traffic;
        let nodes = (0..clients).map(|client| placement.node(client));
        let gramme = || cluster.gramme().context("only Gramme has this interface");
        let blocking: anyhow::Result<Vec<BlockingClient<'a>>> = match action {
            Action::Redis(template) => {
                let addresses: Vec<&str> = nodes.map(|node| address(cluster, node)).collect();
                let connections = Connections::open(&addresses, clients)?;
                return Ok(Self::Redis { connections, template, depth, empty_replies });
            }
            Action::Connect(template) => {
                Ok(nodes.map(|node| reconnecting_client(address(cluster, node), template)).collect())
            }
            Action::Publish { subscribe, publish } => {
                nodes.map(|node| publisher(cluster, node, subscribe, publish)).collect()
            }
            Action::Http(template) => nodes.map(|node| Ok(http_client(gramme()?, node, template))).collect(),
            Action::Native(_, function) => {
                let client = NativeClient::connect(gramme()?)?;
                let share = |_: usize| -> BlockingClient<'a> {
                    let client = client.clone();
                    Box::new(move |operation: Operation| function(&client.call(operation)))
                };
                Ok(nodes.map(share).collect())
            }
            Action::Cli(template) => nodes.map(|node| Ok(cli_client(gramme()?, node, template))).collect(),
        };
        blocking.map(Self::Blocking)
    }

    /// Sends the operations from `first` on, and returns the latency of each request. Fails if a request fails.
    ///
    /// `should_send` receives the number of requests that were sent, and returns `true` to send another.
    pub(super) fn run(
        &mut self,
        first: Operation,
        should_send: impl Fn(usize) -> bool + Sync,
    ) -> anyhow::Result<Vec<Duration>> {
        match self {
            Self::Redis { connections, template, depth, empty_replies } => {
                let (template, depth, empty_replies) = (*template, *depth, *empty_replies);
                connections.run_closed_loop(|sent| {
                    should_send(sent)
                        .then(|| encode(template, first.skip(sent * depth), depth, empty_replies))
                })
            }
            Self::Blocking(clients) => {
                let sent = Mutex::new(0);
                let next = || {
                    let mut sent = sent.lock();
                    let operation = should_send(*sent).then(|| first.skip(*sent))?;
                    *sent += 1;
                    Some(operation)
                };
                let latencies = concurrently(clients.iter_mut(), |client| {
                    let mut latencies = Vec::new();
                    while let Some(operation) = next() {
                        let started_at = Instant::now();
                        client(operation)?;
                        latencies.push(started_at.elapsed());
                    }
                    Ok(latencies)
                })?;
                Ok(latencies.concat())
            }
        }
    }
}

/// Encodes the commands of `depth` operations as one request.
fn encode(template: &str, first: Operation, depth: usize, empty_replies: EmptyReplies) -> Request {
    let mut request = Request { encoded: String::new(), replies: 0, empty_replies };
    for at in 0..depth {
        for command in template.split(SEPARATOR) {
            request.push(&first.skip(at).words(command));
        }
    }
    request
}

fn address(cluster: &Cluster, node: usize) -> &str {
    let addresses = cluster.addresses();
    addresses[node % addresses.len()]
}

fn reconnecting_client<'a>(address: &'a str, template: &'static str) -> BlockingClient<'a> {
    Box::new(move |_: Operation| {
        let mut client = RawClient::connect(address)?;
        template.split(SEPARATOR).try_for_each(|command| client.strings(command).map(drop))
    })
}

/// Returns a client whose operation ends when all subscribers of its channel have received the message.
fn publisher(
    cluster: &Cluster,
    node: usize,
    subscribe: &str,
    publish: &'static str,
) -> anyhow::Result<BlockingClient<'static>> {
    let channel = format!("channel{}", rand::random::<u64>());
    let mut subscribers = Vec::new();
    for at in 0..NODES {
        let mut subscriber = RawClient::connect(address(cluster, at))?;
        subscriber.strings(&format!("{subscribe} {channel}"))?;
        subscribers.push(subscriber);
    }
    let mut client = RawClient::connect(address(cluster, node))?;
    Ok(Box::new(move |operation: Operation| {
        client.strings(&format!("{publish} {channel} {}", operation.value()))?;
        subscribers.iter_mut().try_for_each(|subscriber| receive(subscriber).map(drop))
    }))
}

fn http_client(dev: &TestCluster, node: usize, template: &'static str) -> BlockingClient<'static> {
    let client = dev.http(node).with_keep_alive();
    Box::new(move |operation: Operation| http::send(&client, template, operation))
}

/// Returns a client that runs the cluster's own binary. The word `$directory` becomes a path that does not exist yet.
fn cli_client<'a>(dev: &'a TestCluster, node: usize, template: &'static str) -> BlockingClient<'a> {
    Box::new(move |operation: Operation| {
        let mut command = dev.command();
        command.env("GRAMME_ENDPOINT", dev.address(node));
        for word in template.split(' ') {
            match word {
                "$directory" => command.arg(dev.state.path().join(operation.word())),
                _ => command.arg(operation.expand(word)),
            };
        }
        let output = command.output()?;
        ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}
