//! The invariants that the simulator checks, and their violations.

use std::fmt;

use crate::history::WriteId;

/// An invariant that the simulator checks. Each has its own exit code, and each variant describes a
/// violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// An acknowledged write is lost and was not superseded by a write whose client had read it.
    Durability,
    /// A read that started after an acknowledgement returned neither that write nor a superseding write.
    Freshness,
    /// A read returned a superseded value.
    Causality,
    /// A read returned a value that was never written or whose write was rejected.
    Integrity,
    /// A read returned two values as siblings although one superseded the other.
    Siblings,
    /// One dot identified two writes, or one write had two dots.
    DotUniqueness,
    /// A value disappeared or changed without a write.
    Stability,
    /// Replicas still differ after all faults were healed and all keys were read.
    Convergence,
    /// A resource grows without limit, or a request never completes.
    Bounds,
    /// The cluster makes no progress although no fault prevents it.
    Liveness,
    /// A node violated the protocol.
    Protocol,
    /// The code panicked.
    Panic,
    /// An acknowledged change to bucket properties was lost.
    Properties,
    /// In a last-write-wins bucket, a write hides a much later one.
    Clocks,
    /// A read missed a version that its session had read or written.
    Sessions,
    /// A read returned an expired value.
    Expiry,
}

impl Invariant {
    /// Returns the exit code of a run that violates this invariant.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        10 + self as u8
    }

    /// Returns the invariant's name, as printed in reports.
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

/// A violation of an invariant, found in one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    /// The key index and the simulated time of the invariant violation, if it concerns a single key.
    pub at: Option<(usize, u64)>,
    /// A human-readable description of the violation.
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
