//! The invariants that the simulator checks, and their violations.

use std::fmt;

use crate::history::WriteId;

/// An invariant that the simulator checks. Each has its own exit code, and each variant describes a
/// violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// An acknowledged write is lost and was not superseded by a write whose client had read it.
    Durability,
    /// A read whose quorum had to overlap that of an earlier acknowledged write returned neither that write
    /// nor a superseding one.
    Freshness,
    /// A read returned a value that an acknowledged write had already superseded, although the read had to
    /// reach a replica with that write.
    Causality,
    /// A read returned a value that was never written or whose write was rejected.
    Integrity,
    /// A read returned two values as siblings although one superseded the other.
    Siblings,
    /// The simulator found a dot that identified two writes, or a write that was stored under two dots.
    DotUniqueness,
    /// A value that a read had returned later disappeared, or the final reads of a key differed, without any
    /// write to explain it.
    Stability,
    /// Replicas still differ after all faults were healed and all keys were read.
    Convergence,
    /// A resource grows without limit, or a request never completes.
    Bounds,
    /// The cluster makes no progress although no fault prevents it.
    Liveness,
    /// The simulator detected incorrect node behavior during the run, such as an invalid response or a wrong
    /// CRDT value.
    Protocol,
    /// The code under test panicked during a simulation run.
    Panic,
    /// An acknowledged change to bucket properties was lost.
    Properties,
    /// In a last-write-wins bucket, a read returned an old write instead of an acknowledged write that
    /// started much later.
    Clocks,
    /// A read missed a version that its session had read or written.
    Sessions,
    /// A read returned an expired value.
    Expiry,
    /// The operations on a strict key were not linearizable or had wrong fencing tokens, or the routed puts on a
    /// key were not atomic although no node suspected another.
    Linearizability,
    /// A slow or dead node or link affected requests that did not need it, was taken for clock skew, or degraded
    /// the wrong node, too often or for too long.
    Availability,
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
            Self::Linearizability => "linearizability",
            Self::Availability => "availability",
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
