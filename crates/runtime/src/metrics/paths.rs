//! Exports the round trip, packet loss and congestion window of the connection to each peer.

use std::collections::BTreeMap;
use std::fmt;

use gramme_ring::NodeId;
use gramme_transport::quinn::PathStats;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// The measurements of the active connection to each peer. A new connection starts its counts at zero.
#[derive(Debug, Default)]
pub(crate) struct PeerPaths(pub(crate) BTreeMap<NodeId, PathStats>);

impl PeerPaths {
    fn encode_family<M: EncodeMetric>(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        metric: impl Fn(&PathStats) -> M,
    ) -> fmt::Result {
        let metric_type = metric(&PathStats::default()).metric_type();
        let mut family = encoder.encode_descriptor(name, help, None, metric_type)?;
        for (peer, path) in &self.0 {
            let labels = [("peer", peer.to_string())];
            metric(path).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl Collector for PeerPaths {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        let help = "Smoothed round-trip time of the connection to the peer.";
        self.encode_family(encoder, "peer_round_trip_seconds", help, |path| {
            ConstGauge::new(path.rtt.as_secs_f64())
        })?;
        let help =
            "Congestion window of the connection to the peer, which limits the data sent per round trip.";
        self.encode_family(encoder, "peer_window_bytes", help, |path| ConstGauge::new(path.cwnd as f64))?;
        let help = "Packets sent on the current connection to the peer.";
        self.encode_family(encoder, "peer_packets_sent", help, |path| ConstCounter::new(path.sent_packets))?;
        let help = "Packets lost on the current connection to the peer.";
        self.encode_family(encoder, "peer_packets_lost", help, |path| ConstCounter::new(path.lost_packets))
    }
}
