//! Exports the health checks of `gramme status`, so that alerts need no thresholds of their own.
//!
//! Every code has a series, which is 0 while the check finds nothing. An alert therefore cannot miss a check that is
//! added later, and a dashboard can tell a healthy node from a silent one.
//!
//! A gap in a series restarts the timers of its alerts. A node whose status is late therefore repeats its last findings,
//! together with `node-unresponsive`.

use std::collections::BTreeMap;
use std::fmt;

use gramme_admin::health_check::CheckCode;
use gramme_admin::status::StatusResponse;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// The part of the cluster's status that is exported as metrics.
#[derive(Clone, Debug, Default)]
pub enum Health {
    /// The node has evaluated its health checks.
    Known {
        reported: Vec<CheckCode>,
        /// The Unix time in milliseconds at which the last complete backup started.
        last_backup_ms: Option<u64>,
        /// The replication lag of each other member by its ID, or `None` if the lag is unknown.
        lag_ms: BTreeMap<String, Option<u64>>,
        /// The age of the time until which this site has each other site's writes, or `None` if it is unknown.
        site_lag_ms: BTreeMap<String, Option<u64>>,
    },
    /// The node did not produce its status in time.
    #[default]
    Unresponsive,
}

/// The health that the node has last exported.
#[derive(Debug, Default)]
pub(super) struct LastHealth(Mutex<Health>);

impl LastHealth {
    /// Records the result of a status request, and returns the health to export.
    pub(super) fn update(&self, current: Health) -> Health {
        let mut last = self.0.lock();
        match (current, &mut *last) {
            (Health::Unresponsive, Health::Known { reported, lag_ms, site_lag_ms, .. }) => {
                // The last values could be too low by now.
                for lag in lag_ms.values_mut().chain(site_lag_ms.values_mut()) {
                    *lag = None;
                }
                reported.retain(|code| *code != CheckCode::NodeUnresponsive);
                reported.push(CheckCode::NodeUnresponsive);
            }
            (current, previous) => *previous = current,
        }
        last.clone()
    }
}

impl From<StatusResponse> for Health {
    fn from(status: StatusResponse) -> Self {
        let peers = status.nodes.iter().filter(|node| !node.is_self);
        Self::Known {
            reported: status.checks.iter().map(|check| check.code).collect(),
            last_backup_ms: status.last_backup.map(|backup| backup.started_at_ms),
            lag_ms: peers.map(|node| (node.id.clone(), node.replication_lag_ms)).collect(),
            site_lag_ms: status
                .sites
                .iter()
                .filter_map(|site| Some((site.layout.name.clone(), site.received.as_ref()?.lag_ms)))
                .collect(),
        }
    }
}

impl Collector for Health {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        const UNRESPONSIVE: &[CheckCode] = &[CheckCode::NodeUnresponsive];
        let (known, reported) = match self {
            Self::Known { reported, last_backup_ms, lag_ms, site_lag_ms } => {
                let help = "Unix time at which the cluster's last complete backup started, or 0 if none is recorded.";
                let gauge = encoder.encode_descriptor(
                    "last_backup_timestamp_seconds",
                    help,
                    None,
                    MetricType::Gauge,
                )?;
                ConstGauge::new(last_backup_ms.unwrap_or(0) as f64 / 1e3).encode(gauge)?;
                let help =
                    "Age of this node's oldest write that the peer may lack, or infinity if it is unknown.";
                encode_lag(&mut encoder, "replication_lag_seconds", help, "peer", lag_ms)?;
                let help = "Age of the oldest write of the other site that this site may lack, or infinity if it is unknown.";
                encode_lag(&mut encoder, "site_lag_seconds", help, "site", site_lag_ms)?;
                (CheckCode::ALL, reported.as_slice())
            }
            Self::Unresponsive => (UNRESPONSIVE, UNRESPONSIVE),
        };
        let help = "1 if `gramme status` on this node reports the health check, otherwise 0.";
        let mut family = encoder.encode_descriptor("health_check", help, None, MetricType::Gauge)?;
        for code in known {
            let name = code.to_string();
            let severity = code.severity().to_string();
            let labels = [("code", name.as_str()), ("severity", severity.as_str())];
            let labels = labels.as_slice();
            let value = i64::from(reported.contains(code));
            ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

fn encode_lag(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &'static str,
    lag_ms: &BTreeMap<String, Option<u64>>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (value, lag) in lag_ms {
        let labels = [(label, value.as_str())];
        let labels = labels.as_slice();
        let seconds = lag.map_or(f64::INFINITY, |ms| ms as f64 / 1e3);
        ConstGauge::new(seconds).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}
