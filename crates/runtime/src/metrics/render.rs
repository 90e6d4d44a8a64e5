//! Renders a node's metrics in the Prometheus and OpenMetrics text formats, and as JSON.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;

use gramme_base::Metric;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde_json::{Map, Value};

use super::process::Process;
use super::{Health, Interface, Metrics, PeerPaths, Rejection};
use crate::driver::Shared;

/// A text format for metrics.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    OpenMetrics,
    /// The older format, which every tool reads.
    Prometheus,
}

impl Format {
    /// Returns the HTTP content type of this format.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// The suffix of fields that hold microseconds. They are exported in seconds.
const MICROSECONDS_SUFFIX: &str = "_us";

/// The labels of `client_rejections`. `all_metrics` does not compile unless `ProcessStats` lists all of them.
const REASONS: [&str; Rejection::NAMES.len()] = Rejection::NAMES;

/// Returns all metrics as text.
pub fn render(shared: &Shared, health: Health, format: Format) -> Result<String, fmt::Error> {
    let text = encode_text(&shared.metrics, all_metrics(shared), shared.peer_paths(), health)?;
    Ok(match format {
        Format::OpenMetrics => text,
        Format::Prometheus => to_prometheus_text(&text),
    })
}

/// Converts OpenMetrics text to the Prometheus format, in which the `HELP` and `TYPE` lines of a counter include the
/// `_total` suffix of its samples.
fn to_prometheus_text(metrics: &str) -> String {
    let counters: BTreeSet<_> =
        metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", "EOF" | "UNIT", ..] => String::new(),
        ["#", kind, name, rest] if counters.contains(name) => format!("# {kind} {name}_total {rest}\n"),
        _ => format!("{line}\n"),
    };
    metrics.lines().map(convert).collect()
}

/// Returns the counters and gauges that are declared with `stats!` as a JSON object.
///
/// The keys are the names in [`render`]'s text without the `gramme_` prefix. A metric with a label is an object with one entry
/// for each value of the label.
pub fn to_json(shared: &Shared) -> Value {
    encode_json(&all_metrics(shared))
}

gramme_base::stats! {
    /// The metrics of a node that belong to neither its replica nor its store.
    pub struct ProcessStats {
        counters {
            /// Client connections and requests rejected because of a limit, and unsupported messages, by reason.
            client_rejections { reason: [REASONS[0], REASONS[1], REASONS[2], REASONS[3], REASONS[4], REASONS[5], REASONS[6]] },
        }
        gauges {
            /// Always 1. The label is the version of Gramme that this node runs.
            build_info { version: [env!("CARGO_PKG_VERSION")] },
            /// Open client connections, by interface.
            open_connections { interface: [Interface::Http.name(), Interface::Redis.name(), Interface::Native.name()] },
            /// Unix time at which the first of this node's certificates expires, or 0 if it is unknown.
            certificate_expiry_timestamp_seconds,
            /// 1 if this node's replicas are quorum-eligible and a quorum of owners is reachable for every key, otherwise 0.
            ready,
            /// 1 if this node recently detected a duplicate node identity or a split brain, otherwise 0.
            identity_conflict,
            /// 1 if this node has closed its Redis port because it cannot serve any database, otherwise 0.
            redis_port_closed,
        }
    }
}

fn all_metrics(shared: &Shared) -> Vec<Metric> {
    let snapshot = shared.stats();
    let process = ProcessStats {
        client_rejections: shared.rejections.snapshot(),
        build_info: [1],
        open_connections: shared.open_connections.snapshot(),
        certificate_expiry_timestamp_seconds: shared.cert_expires_at.load(Ordering::Relaxed),
        ready: shared.is_ready().into(),
        identity_conflict: shared.identity_conflict().is_some().into(),
        redis_port_closed: shared.is_redis_port_closed.load(Ordering::Relaxed).into(),
    };
    [
        snapshot.replica.metrics(),
        snapshot.storage.metrics(),
        shared.pubsub.stats().metrics(),
        process.metrics(),
    ]
    .concat()
}

/// Returns the exported name of a metric, without the `gramme_` prefix and the `_total` suffix.
fn family_name(metric: &Metric) -> String {
    match metric.name.strip_suffix(MICROSECONDS_SUFFIX) {
        Some(stem) => format!("{stem}_seconds"),
        None => metric.name.to_owned(),
    }
}

/// Returns the value in seconds if the metric's field holds microseconds.
fn to_seconds(metric: &Metric) -> Option<f64> {
    metric.name.ends_with(MICROSECONDS_SUFFIX).then(|| metric.value as f64 / 1e6)
}

fn encode_json(metrics: &[Metric]) -> Value {
    let mut json = Value::Object(Map::new());
    for metric in metrics {
        let name = family_name(metric) + if metric.is_gauge { "" } else { "_total" };
        let value = to_seconds(metric).map_or_else(|| Value::from(metric.value), Value::from);
        match metric.label {
            Some((_, label_value)) => json[name][label_value] = value,
            None => json[name] = value,
        }
    }
    json
}

fn encode_text(
    requests: &Metrics,
    metrics: Vec<Metric>,
    paths: PeerPaths,
    health: Health,
) -> Result<String, fmt::Error> {
    let mut all = Registry::default();
    all.register_collector(Box::new(Process));
    let registry = all.sub_registry_with_prefix("gramme");
    requests.register(registry);
    registry.register_collector(Box::new(MetricsCollector(metrics)));
    registry.register_collector(Box::new(paths));
    registry.register_collector(Box::new(requests.last_health.update(health)));
    let mut out = String::new();
    text::encode(&mut out, &all)?;
    Ok(out)
}

#[derive(Debug)]
struct MetricsCollector(Vec<Metric>);

impl Collector for MetricsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for series in self.0.chunk_by(|a, b| a.name == b.name) {
            let first = &series[0];
            let name = family_name(first);
            let metric_type = if first.is_gauge { MetricType::Gauge } else { MetricType::Counter };
            let mut family = encoder.encode_descriptor(&name, first.help, None, metric_type)?;
            if first.label.is_none() {
                encode_value(first, family)?;
                continue;
            }
            for metric in series {
                let labels = metric.label.as_slice();
                encode_value(metric, family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

fn encode_value(metric: &Metric, encoder: MetricEncoder<'_>) -> fmt::Result {
    match (metric.is_gauge, to_seconds(metric)) {
        (true, seconds) => ConstGauge::new(seconds.unwrap_or(metric.value as f64)).encode(encoder),
        (false, Some(seconds)) => ConstCounter::new(seconds).encode(encoder),
        (false, None) => ConstCounter::new(metric.value).encode(encoder),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use gramme_admin::health_check::CheckCode;
    use gramme_api::Stats;

    use super::*;
    use crate::metrics::{ConnectionCounts, Operation, Outcome};

    /// Words that do not belong in a metric's name: units other than the base units, and suffixes that the format reserves.
    const FORBIDDEN_WORDS: &str = "ns us ms micros millis microseconds milliseconds secs minutes hours kib mib percent total count sum bucket created";

    fn sample_metrics() -> Vec<Metric> {
        let replica =
            Stats { clock_skew_us: 7_500_000, gets_by_siblings: [0, 9, 0, 0, 2], ..Stats::default() };
        let connections = ConnectionCounts::default();
        for interface in [Interface::Redis, Interface::Redis, Interface::Native] {
            connections.record_open(interface);
        }
        let process = ProcessStats {
            build_info: [1],
            open_connections: connections.snapshot(),
            ..ProcessStats::default()
        };
        [
            replica.metrics(),
            gramme_storage::raw::Stats::default().metrics(),
            gramme_pubsub::Stats::default().metrics(),
            process.metrics(),
        ]
        .concat()
    }

    fn sample_text() -> String {
        let requests = Metrics::default();
        requests.observe(Interface::Redis, Operation::other, Outcome::ok, Duration::from_millis(1));
        requests.record_stall("timer".to_owned());
        requests.record_unsupported_command("eval".to_owned());
        let lag_ms = [("0000000000000002".to_owned(), Some(1_500))].into();
        let health = Health::Known {
            reported: vec![CheckCode::NodeDown],
            last_backup_ms: None,
            lag_ms,
            site_lag_ms: [("north".to_owned(), None)].into(),
        };
        let paths =
            PeerPaths([(gramme_ring::NodeId(2), gramme_transport::quinn::PathStats::default())].into());
        encode_text(&requests, sample_metrics(), paths, health).expect("the metrics are encoded")
    }

    /// A metric's description in the text format.
    struct Family<'a> {
        name: String,
        metric_type: &'a str,
        labels: Vec<&'a str>,
        help: &'a str,
    }

    fn families(text: &str) -> Vec<Family<'_>> {
        let described = text.lines().filter_map(|line| {
            let (family, help) = line.strip_prefix("# HELP ")?.split_once(' ')?;
            let metric_type =
                text.lines().find_map(|line| line.strip_prefix(&format!("# TYPE {family} ")))?;
            let name = format!("{family}{}", if metric_type == "counter" { "_total" } else { "" });
            let sample = format!("{name}{}{{", if metric_type == "histogram" { "_count" } else { "" });
            let labels = text.lines().find_map(|line| line.strip_prefix(&sample)).unwrap_or_default();
            let labels = labels.split(',').filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
            Some(Family { name, metric_type, labels, help })
        });
        described.collect()
    }

    /// Checks the types and labels of the metrics that the compatibility policy lists.
    #[test]
    fn stable_metrics_snapshot_is_current() {
        const POLICY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md");
        const SNAPSHOTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/compatibility/interfaces");
        let policy = std::fs::read_to_string(POLICY).expect("the page exists");
        let section = policy.split("\n#").find(|section| section.starts_with("## Stable metrics\n"));
        let text = sample_text();
        let mut lines = BTreeSet::new();
        let all = families(&text);
        for name in section.expect("the page has the section").split('`').skip(1).step_by(2) {
            let family = all.iter().find(|family| family.name == name);
            let family = family.unwrap_or_else(|| panic!("the stable metric {name} does not exist"));
            lines.insert(format!("{name} {}\n", family.metric_type));
            lines.extend(family.labels.iter().map(|label| format!("{name} label {label}\n")));
        }
        let expected: String = lines.into_iter().collect();
        if std::env::var_os("UPDATE_REFERENCE").is_some() {
            std::fs::create_dir_all(SNAPSHOTS).expect("the directory is writable");
            std::fs::write(format!("{SNAPSHOTS}/metrics.txt"), expected).expect("the snapshot is writable");
        } else {
            let saved = std::fs::read_to_string(format!("{SNAPSHOTS}/metrics.txt")).unwrap_or_default();
            assert!(
                saved == expected,
                "the snapshot metrics.txt is out of date; run `cargo xtask generate reference`"
            );
        }
    }

    #[test]
    fn metrics_reference_page_is_current() {
        const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics-reference.md");
        const MARKER: &str =
            "<!-- The rest of this page is generated by `cargo xtask generate reference`. -->\n";
        let text = sample_text();
        let row = |family: Family<'_>| {
            let Family { name, metric_type, labels, help } = family;
            let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
            format!("| `{name}` | {metric_type} | {} | {help} |\n", labels.join(", "))
        };
        let rows: String =
            families(&text).into_iter().map(row).collect::<BTreeSet<_>>().into_iter().collect();
        let page = std::fs::read_to_string(PAGE).expect("the page exists");
        let (introduction, _) = page.split_once(MARKER).expect("the page contains the marker");
        let expected = format!(
            "{introduction}{MARKER}\n| Metric | Type | Labels | Description |\n|---|---|---|---|\n{rows}"
        );
        if std::env::var_os("UPDATE_REFERENCE").is_some() {
            std::fs::write(PAGE, expected).expect("the page is writable");
        } else {
            assert!(
                page == expected,
                "docs/metrics-reference.md is out of date; run `cargo xtask generate reference`"
            );
        }
    }

    #[test]
    fn exposition_has_unique_families_and_follows_naming_conventions() {
        let text = sample_text();
        let mut families = BTreeSet::new();
        let mut all_series = BTreeSet::new();
        let mut family = "";
        let mut metric_type = "";
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                (family, metric_type) = rest.split_once(' ').expect("a name and a type");
                assert!(families.insert(family), "duplicate family: {line}");
                assert!(family.starts_with("gramme_") || family.starts_with("process_"), "{line}");
                assert!(
                    family.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_')),
                    "{line}"
                );
                for word in family.split('_') {
                    assert!(FORBIDDEN_WORDS.split(' ').all(|forbidden| forbidden != word), "{line}");
                }
                let without_rate = family.trim_end_matches("_per_second");
                for unit in ["_seconds", "_bytes"] {
                    assert!(
                        !family.contains(unit) || without_rate.ends_with(unit),
                        "unit is not last: {line}"
                    );
                }
            } else if line.starts_with("# HELP ") {
                assert!(line.ends_with('.') && !line.ends_with(".."), "{line}");
            } else if !line.starts_with('#') {
                let (series, value) = line.rsplit_once(' ').expect("a series and a value");
                assert!(all_series.insert(series), "duplicate series: {line}");
                assert!(value.parse::<f64>().is_ok(), "{line}");
                let name = series.split_once('{').map_or(series, |(name, _)| name);
                let suffix = name.strip_prefix(family).expect("a sample follows its family");
                let allowed: &[&str] = match metric_type {
                    "counter" => &["_total"],
                    "gauge" => &[""],
                    "histogram" => &["_sum", "_count", "_bucket"],
                    other => panic!("the Prometheus text format has no type {other}"),
                };
                assert!(allowed.contains(&suffix), "{line}");
            }
        }
        assert!(families.contains("gramme_event_loop_stalls"), "{text}");
    }

    #[test]
    fn exposition_has_labels_and_base_units() {
        let text = sample_text();
        for expected in [
            concat!("gramme_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1.0"),
            "gramme_clock_skew_seconds 7.5",
            r#"gramme_gets_by_siblings_total{siblings="4+"} 2"#,
            r#"gramme_open_connections{interface="http"} 0.0"#,
            r#"gramme_open_connections{interface="redis"} 2.0"#,
            r#"gramme_open_connections{interface="native"} 1.0"#,
            r#"gramme_request_duration_seconds_count{interface="redis",operation="other",result="ok"} 1"#,
            r#"gramme_event_loop_stalls_total{cause="timer"} 1"#,
        ] {
            assert!(text.lines().any(|line| line == expected), "no {expected} in {text}");
        }
    }

    #[test]
    fn every_health_check_has_series() {
        let text = sample_text();
        for &code in CheckCode::ALL {
            let severity = code.severity();
            let value = u8::from(code == CheckCode::NodeDown);
            let expected = format!("gramme_health_check{{code=\"{code}\",severity=\"{severity}\"}} {value}");
            assert!(text.lines().any(|line| line == expected), "no {expected} in {text}");
        }
    }

    #[test]
    fn alerts_name_only_existing_rejections() {
        let alerts = include_str!("../../../../xtask/package/alerts.yaml");
        let names = alerts.split("reason=~\"").nth(1).and_then(|rest| rest.split('"').next());
        for name in names.expect("an alert for rejections").split('|') {
            assert!(REASONS.contains(&name), "there is no reason {name}");
        }
    }

    #[test]
    fn slow_status_keeps_last_known_checks() {
        let requests = Metrics::default();
        let known = |reported: Vec<CheckCode>| Health::Known {
            reported,
            last_backup_ms: Some(7_000),
            lag_ms: [].into(),
            site_lag_ms: [].into(),
        };
        for (health, expected) in [
            (known(vec![CheckCode::DiskFull]), vec!["disk-full"]),
            (Health::Unresponsive, vec!["disk-full", "node-unresponsive"]),
            (Health::Unresponsive, vec!["disk-full", "node-unresponsive"]),
            (known(Vec::new()), vec![]),
        ] {
            let text =
                encode_text(&requests, Vec::new(), PeerPaths::default(), health).expect("encoded metrics");
            let checks = text.lines().filter(|line| line.starts_with("gramme_health_check"));
            assert_eq!(checks.clone().count(), CheckCode::ALL.len());
            let reported =
                checks.filter(|line| line.ends_with(" 1")).filter_map(|line| line.split('"').nth(1));
            assert_eq!(reported.collect::<Vec<_>>(), expected);
            assert!(text.contains("\ngramme_last_backup_timestamp_seconds 7"), "{text}");
        }
    }

    #[test]
    fn node_without_any_status_exports_no_other_check() {
        let text = encode_text(&Metrics::default(), Vec::new(), PeerPaths::default(), Health::Unresponsive)
            .expect("encoded metrics");
        let checks: Vec<_> = text.lines().filter(|line| line.starts_with("gramme_health_check")).collect();
        assert_eq!(checks, [r#"gramme_health_check{code="node-unresponsive",severity="error"} 1"#]);
    }

    #[test]
    fn prometheus_format_renames_only_counter_metadata() {
        let gauge = "# HELP a_size A size.\n# TYPE a_size gauge\na_size 2\n";
        let converted =
            to_prometheus_text(&format!("# HELP a A count.\n# TYPE a counter\na_total 1\n{gauge}# EOF\n"));
        assert_eq!(converted, format!("# HELP a_total A count.\n# TYPE a_total counter\na_total 1\n{gauge}"));
    }

    #[test]
    fn json_has_names_and_units_of_exposition() {
        let json = encode_json(&sample_metrics());
        let text = sample_text();
        assert_eq!(json["clock_skew_seconds"], 7.5);
        assert_eq!(json["gets_by_siblings_total"]["1"], 9);
        for (name, value) in json.as_object().expect("an object") {
            let separator = if value.is_object() { '{' } else { ' ' };
            assert!(text.contains(&format!("\ngramme_{name}{separator}")), "no {name} in {text}");
        }
    }
}
