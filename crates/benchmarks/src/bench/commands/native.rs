//! A blocking wrapper of the Rust client.

use std::sync::Arc;

use gramme_client::{Bucket, Client, Config, Error};
use gramme_testkit::TestCluster;
use tokio::runtime::{Builder, Handle, Runtime};

use super::operation::Operation;

/// A client, and the runtime that serves its connections. Clones share both.
#[derive(Clone)]
pub(super) struct NativeClient {
    client: Client,
    runtime: Arc<Runtime>,
}

impl NativeClient {
    pub(super) fn connect(dev: &TestCluster) -> anyhow::Result<Self> {
        // Without a thread of its own, the runtime would not serve the connections between slices.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(Client::connect(Config::from_cluster_json(&dev.cluster_json())?))?;
        Ok(Self { client, runtime: Arc::new(runtime) })
    }

    pub(super) fn call(&self, operation: Operation) -> Call {
        let dataset = operation.dataset();
        Call {
            bucket: self.client.typed_bucket(dataset.fixture.bucket_type(), dataset.bucket()),
            key: operation.key(),
            operation,
            runtime: self.runtime.handle().clone(),
        }
    }
}

/// The arguments of one operation of the Rust client.
pub(super) struct Call {
    pub(super) bucket: Bucket,
    pub(super) key: String,
    pub(super) operation: Operation,
    runtime: Handle,
}

impl Call {
    /// Sends a request, and returns its response.
    pub(super) fn fetch<T>(&self, request: impl IntoFuture<Output = Result<T, Error>>) -> anyhow::Result<T> {
        Ok(self.runtime.block_on(request.into_future())?)
    }

    /// Sends a request, and discards its response.
    pub(super) fn run<T>(&self, request: impl IntoFuture<Output = Result<T, Error>>) -> anyhow::Result<()> {
        self.fetch(request).map(drop)
    }
}
