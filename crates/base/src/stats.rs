//! Declares counters and gauges together with their metric names and help texts.
//!
//! A metric needs a struct field, an exported name and a help text. If they are written in three places, they drift apart, and a
//! field can be counted without ever being exported. [`stats!`](crate::stats!) derives all three from one declaration.

use alloc::vec::Vec;

/// The current value of one time series of a counter or gauge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name of the field.
    pub name: &'static str,
    /// The doc comment of the field.
    pub help: &'static str,
    /// `true` for a gauge, `false` for a counter. A counter never decreases.
    pub is_gauge: bool,
    /// The name and value of the label, if the field has one.
    pub label: Option<(&'static str, &'static str)>,
    /// The value, in the unit of the field.
    pub value: u64,
}

/// A field of a `stats!` struct: one value, or one value for each value of a label.
pub trait StatsField {
    /// Returns the field's values.
    fn values(&self) -> &[u64];

    /// Adds the values of `other` to this field.
    fn accumulate(&mut self, other: &Self);

    /// Appends one [`Metric`] for each of the field's values to `out`.
    fn collect_into(
        &self,
        out: &mut Vec<Metric>,
        name: &'static str,
        help: &'static str,
        is_gauge: bool,
        labels: &[Option<(&'static str, &'static str)>],
    ) {
        let help = help.trim_ascii();
        let series = labels.iter().zip(self.values());
        out.extend(series.map(|(&label, &value)| Metric { name, help, is_gauge, label, value }));
    }
}

impl StatsField for u64 {
    fn values(&self) -> &[u64] {
        core::slice::from_ref(self)
    }

    fn accumulate(&mut self, other: &Self) {
        *self += other;
    }
}

impl<const N: usize> StatsField for [u64; N] {
    fn values(&self) -> &[u64] {
        self
    }

    fn accumulate(&mut self, other: &Self) {
        for (sum, value) in self.iter_mut().zip(other) {
            *sum += value;
        }
    }
}

/// Declares a struct of counters and gauges, with a `metrics` method that lists them.
///
/// Each field is a `u64`, and its doc comment, which must be a single line, is the metric's help text. A field that is followed
/// by a label and its values is an array with one `u64` for each value.
///
/// A field's name ends in its unit, if it has one. The exporter appends `_total` to the names of counters. It exports a field
/// whose name ends in `_us` (microseconds) in seconds, with the suffix `_seconds`.
///
/// # Examples
///
/// ```
/// gramme_base::stats! {
///     /// The metrics of a cache.
///     pub struct Stats {
///         counters {
///             /// Lookups, by result.
///             lookups { result: ["hit", "miss"] },
///         }
///         gauges {
///             /// Entries in the cache.
///             entries,
///         }
///     }
/// }
///
/// let mut stats = Stats { lookups: [3, 1], entries: 1 };
/// stats.add(&Stats { lookups: [0, 1], entries: 4 });
///
/// let [_hits, misses, entries] = stats.metrics()[..] else { panic!("expected three series") };
/// assert_eq!((misses.name, misses.label, misses.value), ("lookups", Some(("result", "miss")), 2));
/// assert_eq!((entries.help, entries.is_gauge, entries.value), ("Entries in the cache.", true, 5));
/// ```
#[macro_export]
macro_rules! stats {
    (@type) => { u64 };
    (@type $($value:expr),+) => { [u64; [$($value),+].len()] };
    (@labels) => { [None] };
    (@labels $label:ident: $($value:expr),+) => { [$(Some((stringify!($label), $value))),+] };
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident {
            counters {
                $(#[doc = $counter_help:literal] $counter:ident $({ $counter_label:ident: [$($counter_value:expr),+] })?,)*
            }
            gauges {
                $(#[doc = $gauge_help:literal] $gauge:ident $({ $gauge_label:ident: [$($gauge_value:expr),+] })?,)*
            }
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $vis struct $name {
            $(#[doc = $counter_help] pub $counter: $crate::stats!(@type $($($counter_value),+)?),)*
            $(#[doc = $gauge_help] pub $gauge: $crate::stats!(@type $($($gauge_value),+)?),)*
        }

        impl $name {
            /// Adds each value of `other` to the corresponding value of `self`.
            pub fn add(&mut self, other: &Self) {
                $($crate::private::StatsField::accumulate(&mut self.$counter, &other.$counter);)*
                $($crate::private::StatsField::accumulate(&mut self.$gauge, &other.$gauge);)*
            }

            /// Returns all time series in declaration order.
            #[must_use]
            pub fn metrics(&self) -> $crate::private::Vec<$crate::Metric> {
                let mut metrics = $crate::private::Vec::new();
                $($crate::private::StatsField::collect_into(
                    &self.$counter,
                    &mut metrics,
                    stringify!($counter),
                    $counter_help,
                    false,
                    &$crate::stats!(@labels $($counter_label: $($counter_value),+)?),
                );)*
                $($crate::private::StatsField::collect_into(
                    &self.$gauge,
                    &mut metrics,
                    stringify!($gauge),
                    $gauge_help,
                    true,
                    &$crate::stats!(@labels $($gauge_label: $($gauge_value),+)?),
                );)*
                metrics
            }
        }
    };
}
