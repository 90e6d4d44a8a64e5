//! Turns the record of a run into a table and a chart, and checks it.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use plotters::coord::Shift;
use plotters::prelude::*;
use xtask::run::markdown;

use super::record::{
    Handoff, LATE, NO_EVENT, Period, Record, Replication, Results, Sample, Tolerance, Usage,
};

/// The shortest final period that shows a trend. In a shorter one, the nodes are still settling after the last event.
const MIN_FINAL_PERIOD: Duration = Duration::from_secs(600);
/// The disk space that `docs/capacity-planning.md` asks for, as a multiple of the stored data.
const MAX_DISK_FACTOR: u64 = 2;
/// The space for the commit log and the reserve, according to the same page.
const FIXED_DISK_BYTES: u64 = 300_000_000;
/// The space for overwritten and deleted data, as a percentage of the stored data, according to the same page.
const MAX_GARBAGE_PERCENT: u64 = 60;
/// The longest time for which a client may be behind. A node that is slow for a minute can delay its clients throughout.
const MAX_BACKLOG: Duration = Duration::from_secs(90);
const COLORS: [RGBColor; 3] = [RGBColor(0, 114, 178), RGBColor(230, 159, 0), RGBColor(213, 94, 0)];

/// A resource that must level off.
struct Resource {
    name: &'static str,
    measure: fn(&Usage) -> u64,
    /// Returns the highest permitted level in the second half of the final period.
    limit: fn(Baseline) -> u64,
}

/// The values from which a resource's limit is derived.
struct Baseline {
    /// The resource's level in the first half of the final period.
    level: u64,
    /// The number of operations in the second half.
    operations: u64,
    /// The size of the stored data in the second half, in bytes.
    data_bytes: u64,
}

const RESOURCES: [Resource; 7] = [
    Resource {
        name: "memory, bytes",
        measure: |usage| usage.memory_bytes,
        limit: |Baseline { level, .. }| level + level / 10,
    },
    // The engine frees garbage in cycles that can be longer than the run, so growth proves nothing. However, all data was
    // overwritten before the run, which is more garbage than the limit permits.
    Resource {
        name: "files of the storage engine, bytes",
        measure: |usage| usage.engine_bytes,
        limit: |Baseline { data_bytes, .. }| data_bytes + data_bytes / 100 * MAX_GARBAGE_PERCENT,
    },
    Resource {
        name: "other files, bytes",
        measure: |usage| usage.disk_bytes.saturating_sub(usage.engine_bytes),
        limit: |_| FIXED_DISK_BYTES,
    },
    // Their number rises and falls in the same cycles. The limit permits tables with a third of the full size on average.
    Resource {
        name: "open tables",
        measure: |usage| usage.open_tables,
        limit: |Baseline { data_bytes, .. }| data_bytes / 8_000_000 + 100,
    },
    Resource {
        name: "other open files",
        measure: |usage| usage.open_files - usage.open_tables,
        limit: |Baseline { level, .. }| level + level / 10,
    },
    // One operation in ten leaves a tombstone or a key that expires. Even all of those are few beside the permanent keys.
    Resource {
        name: "keys and tombstones",
        measure: |usage| usage.keys,
        limit: |Baseline { level, operations, .. }| level + operations / 40,
    },
    Resource {
        name: "seen-sets, bytes",
        measure: |usage| usage.seen_set_bytes,
        limit: |Baseline { level, .. }| level + level / 10,
    },
];

/// The medians of a resource in the two halves of the final period. Peaks would depend on the timing of compactions.
struct Trend {
    name: &'static str,
    before: u64,
    after: u64,
    limit: u64,
}

impl Trend {
    fn problem(&self) -> Option<String> {
        let Self { name, after, limit, .. } = *self;
        if after == 0 {
            return Some(format!("no node reported its usage at the end of the run ({name})"));
        }
        (after > limit).then(|| {
            format!("the median at the end of the run is {after}, but its limit is {limit} ({name})")
        })
    }
}

/// Returns each resource's trend in the final period, which follows the last event. Returns nothing if it is too short.
fn trends(record: &Record) -> Vec<Trend> {
    let Some((period, span)) = spans(record).last() else { return Vec::new() };
    if period.name != NO_EVENT || span.end - span.start < MIN_FINAL_PERIOD {
        return Vec::new();
    }
    let samples = &record.samples[record.samples.partition_point(|sample| sample.end <= span.start)..];
    let (earlier, later) = samples.split_at(samples.len() / 2);
    let operations = later.iter().map(|sample| sample.results.latencies.len()).sum();
    let data_bytes = median(later, |usage| usage.object_bytes);
    let trend = |resource: &Resource| {
        let before = median(earlier, resource.measure);
        let after = median(later, resource.measure);
        let limit = (resource.limit)(Baseline { level: before, operations, data_bytes });
        Trend { name: resource.name, before, after, limit }
    };
    RESOURCES.iter().map(trend).collect()
}

/// Returns the median over time of the highest value of any node.
fn median(samples: &[Sample], measure: fn(&Usage) -> u64) -> u64 {
    let mut values: Vec<u64> = samples.iter().map(|sample| sample.max(measure)).collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Returns the highest value of any node in the whole run.
fn peak(record: &Record, measure: fn(&Usage) -> u64) -> u64 {
    record.samples.iter().map(|sample| sample.max(measure)).max().unwrap_or_default()
}

/// Returns the longest backlog, the speed of recovery and hinted handoff, and the peaks and trends of the resources.
pub(super) fn resources(record: &Record) -> String {
    let backlog = record.periods.iter().map(|period| period.backlog).max().unwrap_or_default();
    let recovery = record
        .recovery_bytes_per_second
        .map(|rate| format!("A lost disk was recovered at {:.1} MB/s. ", rate / 1e6));
    let handoff = record.handoff.map(|Handoff { hints, until_healthy }| {
        let seconds = until_healthy.as_secs_f64();
        format!("After an outage that left {hints} hints, the cluster was healthy in {seconds:.1} s. ")
    });
    let peaks = format!(
        "A client was behind for at most {} s. {}{}A node used at most {} MB of memory and {} MB of disk space. The whole \
         test used {:.1} GB of disk space.",
        backlog.as_secs(),
        recovery.unwrap_or_default(),
        handoff.unwrap_or_default(),
        peak(record, |usage| usage.memory_bytes) / 1_000_000,
        peak(record, |usage| usage.disk_bytes) / 1_000_000,
        record.peak_disk_bytes as f64 / 1e9,
    );
    let trends = trends(record);
    if trends.is_empty() {
        return format!(
            "{peaks}\n\nThe run did not end with enough time without events to check that resources level off."
        );
    }
    let mut table = markdown(["median at the end of the run", "earlier", "later", "limit"]);
    for Trend { name, before, after, limit } in trends {
        table.add_row([name.to_owned(), before.to_string(), after.to_string(), limit.to_string()]);
    }
    format!("{peaks}\n\n{}", table.trim_fmt())
}

/// Returns each period with its time span.
fn spans(record: &Record) -> impl Iterator<Item = (&Period, Range<Duration>)> {
    let ends = record
        .periods
        .iter()
        .skip(1)
        .map(|next| next.start)
        .chain(record.samples.last().map(|last| last.end));
    record.periods.iter().zip(ends).map(|(period, end)| (period, period.start..end.max(period.start)))
}

fn events(record: &Record) -> impl Iterator<Item = (&Period, Range<Duration>)> {
    spans(record).filter(|(period, _)| period.name != NO_EVENT)
}

/// Returns a table with one row for each event, and one for the remaining time.
pub(super) fn table(record: &Record) -> String {
    let mut table = markdown([
        "",
        "event",
        "seconds",
        "operations/s",
        "p50 ms",
        "p99 ms",
        "p99.9 ms",
        "reconnections",
        "failed",
        "wrong replies",
    ]);
    let mut add = |number: String, name: &str, duration: Duration, results: &Results| {
        let latencies = [0.5, 0.99, 0.999].map(|quantile| results.quantile_ms(quantile));
        let latencies = latencies.map(|ms| format!("{ms:.*}", usize::from(ms < 10.0)));
        let counts = [results.reconnected, results.failed(), results.wrong].map(|count| count.to_string());
        let rate = format!("{:.0}", results.latencies.len() as f64 / duration.as_secs_f64().max(1.0));
        table.add_row(
            [&[number, name.to_owned(), duration.as_secs().to_string(), rate][..], &latencies, &counts]
                .concat(),
        );
    };
    let mut rest = Results::default();
    let mut duration = Duration::ZERO;
    for (Period { results, .. }, span) in spans(record).filter(|(period, _)| period.name == NO_EVENT) {
        rest.latencies += &results.latencies;
        rest.reconnected += results.reconnected;
        rest.wrong += results.wrong;
        rest.rejected += results.rejected;
        rest.unknown += results.unknown;
        duration += span.end - span.start;
    }
    if duration.as_secs() > 0 {
        add(String::new(), "None", duration, &rest);
    }
    for (number, (period, span)) in (1..).zip(events(record)) {
        add(format!("{number}"), period.name, span.end - span.start, &period.results);
    }
    table.trim_fmt()
}

/// Returns a table of the replication between two sites.
pub(super) fn replication(record: &Record) -> String {
    let mut table = markdown([
        "event",
        "seconds to catch up",
        "bytes between the sites per byte written",
        "failures that need a lost site",
    ]);
    for Period { name, results, replication, .. } in &record.periods {
        if let Some(Replication { catch_up, link_bytes, written_bytes }) = replication {
            let ratio = *link_bytes as f64 / *written_bytes as f64;
            table.add_row([
                (*name).to_owned(),
                format!("{:.1}", catch_up.as_secs_f64()),
                format!("{ratio:.1}"),
                (results.remote + results.unsubscribed).to_string(),
            ]);
        }
    }
    table.trim_fmt()
}

/// Returns the violated requirements.
pub(super) fn problems(record: &Record, memory_budget_bytes: u64) -> Vec<String> {
    let mut problems: Vec<_> = record.errors.iter().map(|error| format!("{error:#}")).collect();
    for Period { name, tolerance, start, results, backlog, .. } in &record.periods {
        // The other nodes must keep serving.
        let excess = |count: u64| count.saturating_sub(results.latencies.len() / 4);
        let local = results.wrong + results.failed() + results.reconnected;
        let count = match tolerance {
            Tolerance::Nothing => local + results.remote + results.unsubscribed,
            Tolerance::LostSubscriptions => local + results.remote,
            Tolerance::RemoteFailures => local,
            Tolerance::Reconnections => results.wrong + results.failed() + excess(results.reconnected),
            Tolerance::Failures => results.wrong + excess(results.failed() + results.reconnected),
        };
        if count > 0 {
            problems
                .push(format!("{count} operations must not have failed from {} s ({name})", start.as_secs()));
        }
        // An outage of all nodes can be shorter than the longest backlog, and clients that wait for it fail rarely.
        let median_ms = results.quantile_ms(0.5);
        if median_ms >= LATE.as_secs_f64() * 1e3 {
            problems.push(format!(
                "the median latency was {median_ms:.0} ms from {} s ({name})",
                start.as_secs()
            ));
        }
        if *backlog > MAX_BACKLOG {
            problems.push(format!(
                "a client was behind for {} s in the period from {} s ({name})",
                backlog.as_secs(),
                start.as_secs()
            ));
        }
    }
    if !record.samples.is_empty() && record.samples.iter().all(|sample| sample.silent_nodes > 0) {
        problems.push("no sample includes all nodes, so their resources were not checked".to_owned());
    }
    let memory = peak(record, |usage| usage.memory_bytes);
    if memory > memory_budget_bytes {
        problems
            .push(format!("a node used {memory} bytes of memory, but its budget is {memory_budget_bytes}"));
    }
    let disk = peak(record, |usage| usage.disk_bytes);
    let data = peak(record, |usage| usage.object_bytes);
    if disk > MAX_DISK_FACTOR * data + FIXED_DISK_BYTES {
        problems.push(format!("a node used {disk} bytes of disk space for {data} bytes of data"));
    }
    problems.extend(trends(record).iter().filter_map(Trend::problem));
    problems
}

/// One line of a panel.
struct Series {
    name: &'static str,
    value: fn(&Sample) -> f64,
}

/// Writes the chart as SVG. Resources are those of the node that uses most.
pub(super) fn chart(record: &Record, path: &Path) -> anyhow::Result<()> {
    let series = |name, value| Series { name, value };
    let panels = [
        vec![
            series("p50 latency, ms", |sample| sample.results.quantile_ms(0.5)),
            series("p99", |sample| sample.results.quantile_ms(0.99)),
            series("p99.9", |sample| sample.results.quantile_ms(0.999)),
        ],
        vec![
            series("reconnections in 5 s", |sample| sample.results.reconnected as f64),
            series("failed operations", |sample| sample.results.failed() as f64),
        ],
        vec![series("memory, MB", |sample| sample.max(|usage| usage.memory_bytes) as f64 / 1e6)],
        vec![
            series("disk use, GB", |sample| sample.max(|usage| usage.disk_bytes) as f64 / 1e9),
            series("data", |sample| sample.max(|usage| usage.object_bytes) as f64 / 1e9),
        ],
        vec![
            series("open files", |sample| sample.max(|usage| usage.open_files) as f64),
            series("seen-sets, kB", |sample| sample.max(|usage| usage.seen_set_bytes) as f64 / 1e3),
        ],
    ];
    let root = SVGBackend::new(path, (1_000, 900)).into_drawing_area();
    root.fill(&WHITE)?;
    for (at, (area, panel)) in root.split_evenly((panels.len(), 1)).iter().zip(&panels).enumerate() {
        draw_panel(record, area, panel, at == 0)?;
    }
    Ok(root.present()?)
}

/// Draws one panel. The first has a logarithmic scale, and the numbers of the events.
fn draw_panel(
    record: &Record,
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    panel: &[Series],
    is_first: bool,
) -> anyhow::Result<()> {
    let minutes = |time: Duration| time.as_secs_f64() / 60.0;
    let scale = |value: f64| if is_first { (value * 10.0).log10().max(0.0) } else { value };
    let label =
        |y: &f64| format!("{}", (if is_first { 10_f64.powf(*y) / 10.0 } else { *y } * 10.0).round() / 10.0);
    let values = panel.iter().flat_map(|series| record.samples.iter().map(series.value));
    let top = values.map(scale).fold(1.0, f64::max) * 1.15;
    // The legend needs the space to the right of the data.
    let end = record.samples.last().map_or(1.0, |last| minutes(last.end)) * 1.22;
    let mut chart = ChartBuilder::on(area)
        .margin(8)
        .x_label_area_size(20)
        .y_label_area_size(50)
        .build_cartesian_2d(0.0..end, 0.0..top)?;
    let mut mesh = chart.configure_mesh();
    mesh.disable_x_mesh().max_light_lines(0).y_labels(if is_first { top as usize + 1 } else { 5 });
    mesh.x_label_formatter(&|x| format!("{x} min")).y_label_formatter(&label).draw()?;
    for (number, (_, span)) in (1..).zip(events(record)) {
        let left = minutes(span.start);
        let right = minutes(span.end);
        chart.draw_series([Rectangle::new([(left, 0.0), (right, top)], BLACK.mix(0.07).filled())])?;
        // The numbers of short events would overlap in one row.
        let position = (left, top * (1.0 - 0.08 * f64::from(number % 3)));
        chart.draw_series(is_first.then(|| Text::new(format!("{number}"), position, ("sans-serif", 12))))?;
    }
    for (series, color) in panel.iter().zip(COLORS) {
        let points = record.samples.iter().map(|sample| (minutes(sample.end), scale((series.value)(sample))));
        let line = chart.draw_series(LineSeries::new(points, color))?;
        line.label(series.name).legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], color));
    }
    let mut legend = chart.configure_series_labels();
    Ok(legend.position(SeriesLabelPosition::UpperRight).background_style(WHITE.mix(0.8)).draw()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// Returns a run of 74 minutes with one event, in which a node with 2,100 MB of data has the usage that `change` sets for
    /// each second.
    fn run_with(change: impl Fn(u64, &mut Usage)) -> Record {
        let mut record = Record::default();
        for (name, tolerance, start) in [
            (NO_EVENT, Tolerance::Nothing, 0),
            ("Event", Tolerance::Reconnections, 15),
            (NO_EVENT, Tolerance::Nothing, 3_550),
        ] {
            let start = Duration::from_secs(start);
            let results = Results::default();
            let backlog = Duration::ZERO;
            record.periods.push(Period { name, tolerance, start, results, backlog, replication: None });
        }
        for second in (5..=4_450).step_by(5) {
            let mut results = Results::default();
            results.latencies.record_n(1_000, 1_730).unwrap();
            let mut usage = Usage {
                memory_bytes: 200 * MB,
                disk_bytes: 2_600 * MB,
                engine_bytes: 2_500 * MB,
                open_files: 215,
                open_tables: 105,
                keys: 525_000,
                object_bytes: 2_100 * MB,
                seen_set_bytes: 295_000,
                ..Usage::default()
            };
            change(second, &mut usage);
            record.samples.push(Sample {
                end: Duration::from_secs(second),
                results,
                nodes: vec![usage],
                silent_nodes: 0,
                steal_percent: 0.0,
            });
        }
        record
    }

    fn assert_problem(record: &Record, expected: &str) {
        let found = problems(record, u64::MAX);
        assert!(found.iter().any(|problem| problem.contains(expected)), "{found:?}");
    }

    #[test]
    fn run_with_unmeasured_node_fails() {
        let mut record = run_with(|_, _| {});
        for sample in &mut record.samples {
            sample.silent_nodes = 1;
        }
        assert_problem(&record, "no sample includes all nodes");
    }

    #[test]
    fn garbage_may_rise_and_fall_in_any_phase() {
        for phase in (0..2_400).step_by(100) {
            let record = run_with(|second, usage| {
                usage.engine_bytes = 2_200 * MB + (second + phase) % 2_400 * 330_000;
                usage.disk_bytes = usage.engine_bytes + second % 130 * MB;
            });
            assert_eq!(problems(&record, u64::MAX), Vec::<String>::new());
        }
    }

    #[test]
    fn space_of_overwritten_data_must_be_freed() {
        // The engine has kept half of what was overwritten, before and during the run.
        let record = run_with(|second, usage| {
            usage.engine_bytes = 3_200 * MB + second * 55_000;
            usage.disk_bytes = usage.engine_bytes + 100 * MB;
        });
        assert_problem(&record, "files of the storage engine");
    }

    #[test]
    fn other_files_must_not_accumulate() {
        assert_problem(&run_with(|second, usage| usage.disk_bytes += second * 55_000), "other files");
    }

    #[test]
    fn open_files_must_level_off() {
        assert_problem(&run_with(|second, usage| usage.open_files += second), "other open files");
    }

    #[test]
    fn compactions_may_split_tables_within_a_limit() {
        let run_with_more = |tables: u64| {
            run_with(|second, usage| {
                if second > 4_000 {
                    usage.open_files += tables;
                    usage.open_tables += tables;
                }
            })
        };
        assert_eq!(problems(&run_with_more(150), u64::MAX), Vec::<String>::new());
        assert_problem(&run_with_more(260), "open tables");
    }

    #[test]
    fn nodes_must_report_their_usage() {
        let mut record = run_with(|_, _| ());
        for sample in &mut record.samples[700..] {
            sample.nodes.clear();
        }
        assert_problem(&record, "no node reported");
    }

    #[test]
    fn every_client_must_catch_up() {
        let mut record = run_with(|_, _| ());
        record.periods[1].backlog = MAX_BACKLOG;
        assert_eq!(problems(&record, u64::MAX), Vec::<String>::new());
        record.periods[2].backlog = MAX_BACKLOG + Duration::from_secs(1);
        assert_problem(&record, "a client was behind for 91 s");
    }

    #[test]
    fn most_operations_must_be_on_time() {
        let mut record = run_with(|_, _| ());
        record.periods[1].results.latencies.record_n(2_000, 100).unwrap();
        record.periods[1].results.latencies.record_n(15_000_000, 90).unwrap();
        assert_eq!(problems(&record, u64::MAX), Vec::<String>::new());
        record.periods[1].results.latencies.record_n(15_000_000, 20).unwrap();
        assert_problem(&record, "the median latency");
    }

    #[test]
    fn most_operations_must_succeed_without_reconnecting() {
        for tolerance in [Tolerance::Reconnections, Tolerance::Failures] {
            let mut record = run_with(|_, _| ());
            let period = &mut record.periods[1];
            period.tolerance = tolerance;
            period.results.latencies.record_n(1_000, 100).unwrap();
            period.results.reconnected = 100;
            assert_problem(&record, "75 operations must not have failed");
        }
    }
}
