//! The promises, and how a broken one is told.

use std::fmt;

use crate::history::WriteId;

/// The kinds of promises. Each has its own exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// An acknowledged write is gone, and was not replaced by a write whose writer had read it.
    Durability,
    /// A read that began after an acknowledgement showed neither that write nor its replacement.
    Freshness,
    /// A replaced value was shown.
    Causality,
    /// A value was shown that nobody wrote, or whose writer was told that it was not stored.
    Integrity,
    /// Two values were shown as siblings, though one had replaced the other.
    Siblings,
    /// One dot named two writes, or one write had two dots.
    DotUniqueness,
    /// A value disappeared or changed without a write.
    Stability,
    /// Replicas differ after everything was healed and read.
    Convergence,
    /// Something grows without limit, or never ends.
    Bounds,
    /// Work is not done, though no fault prevents it.
    Liveness,
    /// A node did something forbidden.
    Protocol,
    /// The code panicked.
    Panic,
    /// An acknowledged change of properties was lost.
    Properties,
    /// In a last-write-wins bucket, a write hides a much later one.
    Clocks,
    /// A read showed less than its session had read or written.
    Sessions,
    /// An expired value was shown.
    Expiry,
}

impl Invariant {
    /// The exit code of a run that breaks this promise.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        10 + self as u8
    }

    /// The checker's name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Durability => "durability",
            Self::Freshness => "freshness",
            Self::Causality => "causality",
            Self::Integrity => "integrity",
            Self::Siblings => "siblings",
            Self::DotUniqueness => "dot-uniqueness",
            Self::Stability => "stability",
            Self::Convergence => "convergence",
            Self::Bounds => "bounds",
            Self::Liveness => "liveness",
            Self::Protocol => "protocol",
            Self::Panic => "panic",
            Self::Properties => "properties",
            Self::Clocks => "clocks",
            Self::Sessions => "sessions",
            Self::Expiry => "expiry",
        }
    }
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    /// The key, if the violation is about one, and the time.
    pub at: Option<(usize, u64)>,
    /// What happened.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant.name(), self.description)
    }
}

pub(super) fn violation(invariant: Invariant, key: usize, at: u64, description: String) -> Violation {
    Violation { invariant, at: Some((key, at)), description: format!("{description} (key {key})") }
}

pub(super) fn name(id: WriteId) -> String {
    format!("write {id}")
}
