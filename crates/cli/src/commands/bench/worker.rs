//! A benchmark worker, which sends one request at a time and waits for the response.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use gramme_client::Client;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::commands::cluster_file::ClusterFile;

pub(super) struct LoadWorker {
    client: BenchClient,
    bucket: String,
    prefix: Arc<str>,
    value_size: usize,
    /// The causal context that the benchmark worker's last put of each key returned.
    contexts: BTreeMap<u64, SavedContext>,
}

enum BenchClient {
    Native(Client),
    Http { sender: http1::SendRequest<Full<Bytes>>, host: String },
}

enum SavedContext {
    Native(gramme_client::Context),
    Http(String),
}

pub(super) struct SharedConfig<'a> {
    pub(super) cluster: &'a ClusterFile,
    /// The benchmark's native-protocol clients, which its workers share. Empty if the benchmark uses HTTP.
    pub(super) clients: Vec<Client>,
    pub(super) bucket: String,
    pub(super) prefix: Arc<str>,
    pub(super) value_size: usize,
}

impl LoadWorker {
    pub(super) async fn connect(shared: &SharedConfig<'_>, number: u64) -> anyhow::Result<Self> {
        let SharedConfig { cluster, clients, bucket, prefix, value_size } = shared;
        let bench_client = match clients.iter().cycle().nth(number as usize) {
            Some(client) => BenchClient::Native(client.clone()),
            None => connect_http(cluster, number).await?,
        };
        let (bucket, prefix) = (bucket.clone(), Arc::clone(prefix));
        Ok(Self { client: bench_client, bucket, prefix, value_size: *value_size, contexts: BTreeMap::new() })
    }

    /// Writes a new benchmark key, and does not keep its causal context.
    pub(super) async fn insert(&mut self, key: u64) -> anyhow::Result<()> {
        self.write(key).await.map(drop)
    }

    /// Writes a benchmark key over this worker's previous write, and saves the new causal context.
    pub(super) async fn put(&mut self, key: u64) -> anyhow::Result<()> {
        let saved = self.write(key).await?;
        self.contexts.insert(key, saved);
        Ok(())
    }

    async fn write(&mut self, key: u64) -> anyhow::Result<SavedContext> {
        let value: Vec<u8> = (0..self.value_size).map(|at| (key as usize + at) as u8).collect();
        let name = self.name(key);
        let saved = self.contexts.get(&key);
        match &mut self.client {
            BenchClient::Native(client) => {
                let mut put = client.bucket(&self.bucket).put(name, value);
                if let Some(SavedContext::Native(context)) = saved {
                    put = put.context(context);
                }
                Ok(SavedContext::Native(put.await?.context().clone()))
            }
            BenchClient::Http { sender, host } => {
                let mut request = Request::put(format!("/buckets/{}/keys/{name}", self.bucket))
                    .header(header::HOST, &*host)
                    .header(header::CONTENT_TYPE, "application/octet-stream");
                if let Some(SavedContext::Http(context)) = saved {
                    request = request.header("x-gramme-context", context);
                }
                let response = send(sender, request.body(Full::new(value.into()))?).await?;
                ensure!(response.status() == 204, "HTTP {}", response.status());
                let context =
                    response.headers().get("x-gramme-context").context("the response has no context")?;
                Ok(SavedContext::Http(context.to_str()?.to_owned()))
            }
        }
    }

    /// Reads a benchmark key and discards the value. Fails if it does not exist.
    pub(super) async fn get(&mut self, key: u64) -> anyhow::Result<()> {
        let name = self.name(key);
        match &mut self.client {
            BenchClient::Native(client) => {
                let read = client.bucket(&self.bucket).get(name.as_str()).await?;
                ensure!(read.values().next().is_some(), "{name} was not found");
            }
            BenchClient::Http { sender, host } => {
                let path = format!("/buckets/{}/keys/{name}", self.bucket);
                let request = Request::get(path).header(header::HOST, &*host).body(Full::default())?;
                let response = send(sender, request).await?;
                ensure!(response.status() == 200, "HTTP {} for {name}", response.status());
            }
        }
        Ok(())
    }

    fn name(&self, key: u64) -> String {
        format!("{}-{key}", self.prefix)
    }
}

async fn connect_http(cluster: &ClusterFile, number: u64) -> anyhow::Result<BenchClient> {
    let node = &cluster.nodes[number as usize % cluster.nodes.len()];
    let stream = TcpStream::connect(&node.http).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        // If the connection fails, the requests on it fail too.
        let _ = connection.await;
    });
    Ok(BenchClient::Http { sender, host: node.http.clone() })
}

async fn send(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Bytes>> {
    if let Ok(secret) = std::env::var("GRAMME_SECRET") {
        request.headers_mut().insert(header::AUTHORIZATION, format!("Bearer {secret}").parse()?);
    }
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, body.collect().await?.to_bytes()))
}
