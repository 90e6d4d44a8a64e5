//! `gramme bench --find-rate 'p99.9<20ms'`: finds the highest request rate that meets a latency SLO.
//!
//! A closed loop measures peak throughput but hides queueing, because real users send requests whether or not
//! the cluster is busy. The search therefore tests fixed rates.

use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, ensure};

/// The relative precision at which the rate search stops.
const PRECISION: f64 = 0.05;

/// A latency objective: an upper limit for one quantile.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LatencySlo {
    text: String,
    pub(crate) quantile: f64,
    pub(crate) limit: Duration,
}

impl FromStr for LatencySlo {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse(text).ok_or_else(|| "expected a percentile and a limit, such as 'p99.9<20ms'".to_owned())
    }
}

impl std::fmt::Display for LatencySlo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

fn parse(text: &str) -> Option<LatencySlo> {
    let (percentile, limit) = text.split_once('<')?;
    let percentile: f64 = percentile.trim().strip_prefix('p')?.parse().ok()?;
    let limit = limit.trim();
    let digits = limit.find(|byte: char| byte.is_ascii_alphabetic())?;
    let unit = match &limit[digits..] {
        "us" => 1e-6,
        "ms" => 1e-3,
        "s" => 1.0,
        _ => return None,
    };
    let limit = limit[..digits].trim().parse::<f64>().ok()? * unit;
    let is_valid = (0.0..100.0).contains(&percentile) && (1e-6..60.0).contains(&limit);
    let limit = Duration::from_secs_f64(if is_valid { limit } else { 0.0 });
    is_valid.then(|| LatencySlo { text: text.to_owned(), quantile: percentile / 100.0, limit })
}

/// Binary-searches for the highest request rate up to `max_rate` that meets the latency SLO.
pub(crate) fn search_rate(
    max_rate: f64,
    mut meets_slo: impl FnMut(u32) -> anyhow::Result<bool>,
) -> anyhow::Result<u32> {
    let mut good = 0.0;
    let mut bad = max_rate;
    while bad - good > PRECISION * bad {
        let middle = f64::midpoint(good, bad);
        ensure!(middle >= 1.0, "no rate meets the latency objective");
        if meets_slo(middle as u32)? { good = middle } else { bad = middle }
    }
    Some(good as u32).filter(|rate| *rate > 0).context("no rate meets the latency objective")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slo_parses_percentile_and_limit() {
        let slo = |text: &str| text.parse().map(|slo: LatencySlo| (slo.quantile, slo.limit)).ok();
        assert_eq!(slo("p50<2s"), Some((0.5, Duration::from_secs(2))));
        assert_eq!(slo("p99.9 < 20ms").map(|(_, limit)| limit), Some(Duration::from_millis(20)));
        for invalid in
            ["", "p99", "99<2ms", "p99<2", "p99<ms", "p100<2ms", "p99<0ms", "p99<-1s", "pNaN<1s", "p9<infs"]
        {
            assert_eq!(slo(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn search_finds_highest_rate_meeting_slo() {
        for limit in [30, 7_000, 9_900] {
            let rate = search_rate(10_000.0, |rate| Ok(rate <= limit)).expect("a rate");
            assert!(rate <= limit && f64::from(rate) > 0.94 * f64::from(limit), "{rate} of {limit}");
        }
        assert!(search_rate(10_000.0, |_| Ok(false)).is_err());
    }
}
