//! Server-rendered SVG charts of the last hour's metrics, for the web console.

use gramme_runtime::history::{SAMPLE_INTERVAL, Sample};
use maud::{Markup, html};

const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 60.0;

/// Renders a line chart of one metric, captioned with its latest and peak values.
pub(super) fn chart(title: &str, unit: &str, samples: &[Sample], metric: fn(&Sample) -> f64) -> Markup {
    let highest = samples.iter().map(metric).fold(0.0, f64::max);
    let last = samples.last().map_or(0.0, metric);
    let step = WIDTH / samples.len().saturating_sub(1).max(1) as f64;
    let height = |value: f64| HEIGHT - value / highest.max(f64::MIN_POSITIVE) * (HEIGHT - 4.0) - 2.0;
    let points = samples
        .iter()
        .enumerate()
        .map(|(at, sample)| format!("{:.1},{:.1}", at as f64 * step, height(metric(sample))));
    let points = points.collect::<Vec<_>>().join(" ");
    let minutes = (samples.len() as u64 * SAMPLE_INTERVAL.as_secs()).div_ceil(60);
    let label = format!(
        "{title}: currently {} {unit}, with a peak of {} {unit} in the last {minutes} minutes",
        format_compact(last),
        format_compact(highest)
    );
    html! {
        figure {
            figcaption { b { (format_compact(last)) } " " (unit) " " span { (title) } }
            svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) preserveAspectRatio="none" role="img" aria-label=(label) {
                polyline points=(points) {}
            }
            p {
                "Peak of " (format_compact(highest)) " " (if unit == "/s" { "per second" } else { unit })
                " in the last " (minutes) " min"
            }
        }
    }
}

pub(super) fn format_compact(value: f64) -> String {
    match value {
        value if value >= 10_000.0 => format!("{:.0}k", value / 1_000.0),
        value if value >= 10.0 => format!("{value:.0}"),
        0.0 => "0".to_owned(),
        value if value < 1.0 => format!("{value:.2}"),
        value => format!("{value:.1}"),
    }
}
