//! All figures of a node, as text for Prometheus and as JSON.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gramme_base::Metric;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::process::Process;
use crate::driver::Shared;

/// The content type of [`render`]'s text.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// All metrics in the OpenMetrics text format.
pub fn render(shared: &Arc<Shared>) -> Result<String, fmt::Error> {
    let mut all = Registry::default();
    all.register_collector(Box::new(Process));
    let registry = all.sub_registry_with_prefix("gramme");
    shared.metrics.register(registry);
    registry.register_collector(Box::new(MetricsCollector(all_metrics(shared))));
    let mut out = String::new();
    text::encode(&mut out, &all)?;
    Ok(out)
}

/// All counters and gauges by name, as JSON.
pub fn to_json(shared: &Shared) -> serde_json::Value {
    let metrics = all_metrics(shared).into_iter().map(|metric| (metric.name.to_owned(), metric.value.into()));
    serde_json::Value::Object(metrics.collect())
}

gramme_base::stats! {
    /// What the process around the replica and the store counts.
    pub struct ProcessStats {
        counters {}
        gauges {
            /// Open HTTP connections.
            http_connections,
            /// When the first of this node's certificates expires, in seconds since 1970.
            certificate_expires,
            /// 1 while a quorum of the owners of any key can be reached.
            ready,
            /// 1 if two processes, or two clusters, have run with one identity.
            conflict,
        }
    }
}

fn all_metrics(shared: &Shared) -> Vec<Metric> {
    let snapshot = shared.stats();
    let process = ProcessStats {
        http_connections: shared.http_connections.load(Ordering::Relaxed),
        certificate_expires: shared.cert_expires_at.load(Ordering::Relaxed),
        ready: shared.is_ready().into(),
        conflict: shared.identity_conflict().is_some().into(),
    };
    let (replica, storage) = (snapshot.replica.metrics(), snapshot.storage.metrics());
    replica.into_iter().chain(storage).chain(process.metrics()).collect()
}

#[derive(Debug)]
struct MetricsCollector(Vec<Metric>);

impl Collector for MetricsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Metric { name, help, is_gauge, value } in &self.0 {
            if *is_gauge {
                let gauge = ConstGauge::new(*value as f64);
                gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
            } else {
                let counter = ConstCounter::new(*value);
                counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
            }
        }
        Ok(())
    }
}
