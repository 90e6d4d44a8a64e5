//! Small charts of the last hour, as SVG made by the node.

use gramme_runtime::history::{EVERY, Sample};
use maud::{Markup, html};

const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 60.0;

/// A chart of one figure, with its last and its highest value as text.
pub(super) fn chart(title: &str, unit: &str, samples: &[Sample], figure: fn(&Sample) -> f64) -> Markup {
    let highest = samples.iter().map(figure).fold(0.0, f64::max);
    let last = samples.last().map_or(0.0, figure);
    let step = WIDTH / samples.len().saturating_sub(1).max(1) as f64;
    let height = |value: f64| HEIGHT - value / highest.max(f64::MIN_POSITIVE) * (HEIGHT - 4.0) - 2.0;
    let points = samples
        .iter()
        .enumerate()
        .map(|(at, sample)| format!("{:.1},{:.1}", at as f64 * step, height(figure(sample))));
    let points = points.collect::<Vec<_>>().join(" ");
    let minutes = (samples.len() as u64 * EVERY.as_secs()).div_ceil(60);
    let said =
        format!("{title}: {} {unit} now, {} at most in {minutes} minutes", short(last), short(highest));
    html! {
        figure {
            figcaption { b { (short(last)) } " " (unit) " " span { (title) } }
            svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) preserveAspectRatio="none" role="img" aria-label=(said) {
                polyline points=(points) {}
            }
            p { "at most " (short(highest)) " in " (minutes) " min" }
        }
    }
}

fn short(value: f64) -> String {
    match value {
        value if value >= 10_000.0 => format!("{:.0}k", value / 1_000.0),
        value if value >= 10.0 => format!("{value:.0}"),
        0.0 => "0".to_owned(),
        value => format!("{value:.1}"),
    }
}
