//! Counters and gauges, each declared once.
//!
//! A figure that a program counts has a field, a name in the metrics and a help text. Written in three places, they drift
//! apart, and a field that nobody lists is counted for nothing. So one declaration makes the struct and the table: a field's
//! name is the metric's name, and its documentation is the metric's help text.

/// A counter or a gauge, and what it stands at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The field's name, which is the metric's name.
    pub name: &'static str,
    /// One sentence, for people.
    pub help: &'static str,
    /// Whether it can fall. A counter only grows.
    pub is_gauge: bool,
    /// What it stands at.
    pub value: u64,
}

/// Declares a struct of counters and gauges, all `u64`, with a method `metrics` that lists them.
///
/// ```
/// gramme_base::stats! {
///     /// What a door counts.
///     pub struct Stats {
///         counters {
///             /// People who came in.
///             entered,
///         }
///         gauges {
///             /// People inside now.
///             inside,
///         }
///     }
/// }
/// let [entered, inside] = Stats { entered: 3, inside: 1 }.metrics();
/// assert_eq!((entered.name, entered.help, entered.value), ("entered", "People who came in.", 3));
/// assert!(inside.is_gauge);
/// ```
#[macro_export]
macro_rules! stats {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident {
            counters { $(#[doc = $counter_help:literal] $counter:ident,)* }
            gauges { $(#[doc = $gauge_help:literal] $gauge:ident,)* }
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $vis struct $name {
            $(#[doc = $counter_help] pub $counter: u64,)*
            $(#[doc = $gauge_help] pub $gauge: u64,)*
        }

        impl $name {
            /// Adds the figures of another part to these.
            pub const fn add(&mut self, other: &Self) {
                $(self.$counter += other.$counter;)*
                $(self.$gauge += other.$gauge;)*
            }

            /// All figures, in the order of their declaration.
            #[must_use]
            pub const fn metrics(&self) -> [$crate::Metric; [$(stringify!($counter),)* $(stringify!($gauge),)*].len()] {
                [
                    $($crate::Metric {
                        name: stringify!($counter),
                        help: $counter_help.trim_ascii(),
                        is_gauge: false,
                        value: self.$counter,
                    },)*
                    $($crate::Metric {
                        name: stringify!($gauge),
                        help: $gauge_help.trim_ascii(),
                        is_gauge: true,
                        value: self.$gauge,
                    },)*
                ]
            }
        }
    };
}
