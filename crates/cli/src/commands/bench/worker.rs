//! A benchmark worker, which sends one request at a time and waits for the response.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use gramme_client::Client;
use gramme_transport::raw::TlsClient;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::errors::ResponseError;

/// A benchmark worker, which sends one request at a time over HTTP or the native protocol.
pub(crate) struct LoadWorker {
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

/// The settings and clients that all workers of a benchmark share.
pub(crate) struct SharedConfig {
    pub(crate) http_addresses: Vec<String>,
    pub(crate) tls: Option<TlsClient>,
    /// The benchmark's native-protocol clients, which its workers share. Empty if the benchmark uses HTTP.
    pub(crate) clients: Vec<Client>,
    pub(crate) bucket: String,
    pub(crate) prefix: Arc<str>,
    pub(crate) value_size: usize,
}

impl LoadWorker {
    /// Creates the benchmark worker with the given number, which selects its client or node.
    pub(crate) async fn connect(shared: &SharedConfig, number: u64) -> anyhow::Result<Self> {
        let SharedConfig { http_addresses, tls, clients, bucket, prefix, value_size } = shared;
        let bench_client = match clients.iter().cycle().nth(number as usize) {
            Some(client) => BenchClient::Native(client.clone()),
            None => {
                connect_http(&http_addresses[number as usize % http_addresses.len()], tls.as_ref()).await?
            }
        };
        let bucket = bucket.clone();
        let prefix = Arc::clone(prefix);
        Ok(Self { client: bench_client, bucket, prefix, value_size: *value_size, contexts: BTreeMap::new() })
    }

    /// Writes a new benchmark key, and does not keep its causal context.
    pub(crate) async fn insert(&mut self, key: u64) -> anyhow::Result<()> {
        self.write(key).await.map(drop)
    }

    /// Writes a benchmark key over this worker's previous write, and saves the new causal context.
    pub(crate) async fn put(&mut self, key: u64) -> anyhow::Result<()> {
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
                check_status(&response, 204)?;
                let context =
                    response.headers().get("x-gramme-context").context("the response has no context")?;
                Ok(SavedContext::Http(context.to_str()?.to_owned()))
            }
        }
    }

    /// Reads a benchmark key and discards the value. Fails if it does not exist.
    pub(crate) async fn get(&mut self, key: u64) -> anyhow::Result<()> {
        let name = self.name(key);
        match &mut self.client {
            BenchClient::Native(client) => {
                let read = client.bucket(&self.bucket).get(name.as_str()).await?;
                ensure!(read.values().next().is_some(), ResponseError("not-found".to_owned()));
            }
            BenchClient::Http { sender, host } => {
                let path = format!("/buckets/{}/keys/{name}", self.bucket);
                let request = Request::get(path).header(header::HOST, &*host).body(Full::default())?;
                let response = send(sender, request).await?;
                check_status(&response, 200)?;
            }
        }
        Ok(())
    }

    fn name(&self, key: u64) -> String {
        format!("{}-{key}", self.prefix)
    }
}

/// Returns the response's error code, or its status if it has none, unless the status is `expected`.
fn check_status(response: &Response<Bytes>, expected: u16) -> Result<(), ResponseError> {
    let status = response.status().as_u16();
    if status == expected {
        return Ok(());
    }
    let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
    Err(ResponseError(body["error"].as_str().map_or_else(|| format!("http-{status}"), str::to_owned)))
}

async fn connect_http(address: &str, tls: Option<&TlsClient>) -> anyhow::Result<BenchClient> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return start_http(stream, address).await };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    start_http(tls.handshake(host, stream).await?, address).await
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    address: &str,
) -> anyhow::Result<BenchClient> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        // If the connection fails, the requests on it fail too.
        let _ = connection.await;
    });
    Ok(BenchClient::Http { sender, host: address.to_owned() })
}

async fn send(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Bytes>> {
    if let Some(secret) = crate::endpoint::secret()? {
        request.headers_mut().insert(header::AUTHORIZATION, format!("Bearer {secret}").parse()?);
    }
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, body.collect().await?.to_bytes()))
}
