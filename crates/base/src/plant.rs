//! Deliberate bugs, which show whether the tests would notice them.
//!
//! If a simulator finds no bugs, either there are none or it cannot see them. The only way to find out is to add a bug that it
//! must find. But code behind a `#[cfg]` is normally not compiled, so it soon stops working.
//!
//! So `if planted!(ReturnStaged) { … }` is ordinary code, which is always compiled and linted. Without `--cfg gramme_planted`,
//! the macro is the constant `false`, and the compiler removes the bug. Only one bug is active at a time. Bugs that can be
//! simulated from outside a state machine, for example by dropping an input, are in the simulator instead.

use core::sync::atomic::{AtomicUsize, Ordering};

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $variant:ident,)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug { $($(#[doc = $doc])* $variant,)* }

        impl Bug {
            /// All bugs.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// What the bug does.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),*),)* }
            }
        }
    };
}

bugs! {
    /// acknowledge before durable
    AckBeforeDurable,
    /// last write wins in the merge
    LastWriteWins,
    /// answer a get from its first reply
    FirstReply,
    /// reuse a dot after a crash
    ReuseDot,
    /// keep the tenure after a rolled-back directory
    KeepActorEpoch,
    /// answer a put with the full context
    FullContext,
    /// take a read error for "not found"
    ReadErrorIsAbsent,
    /// show a staged write before it is durable
    ReturnStaged,
    /// apply a duplicated message twice
    ApplyTwice,
    /// send a put again after a lost reply
    SendAgain,
    /// act on a reply of an older request
    OldReply,
    /// retry a failed fsync
    RetrySync,
    /// take damage for a passing error of the disk
    CorruptionAsTransient,
    /// raise an entry without what replaced the older versions
    AdvanceWithoutSuccessors,
    /// hand a copy of a put on to another owner
    ForwardDuplicate,
    /// count an acknowledgement of one node twice
    CountTwice,
    /// ask another node after a put's outcome is unknown
    RetryUnknown,
    /// count what an amnesiac replica acknowledges
    CountRecovering,
    /// believe a directory that is older than what was acknowledged
    IgnoreRollback,
    /// take what a vector entry covers for seen
    SeenFromVector,
    /// say that nothing was changed when too few acknowledged
    DenyChange,
    /// raise a context to a dot that is added to it
    AdvanceToDot,
    /// forget a put as soon as it is answered
    EvictDedupEarly,
    /// raise no entry where the stored object is large
    DecideByStoredSize,
    /// believe every clock and every stamp
    TrustClock,
    /// leave out of a put's answer what one owner may still hold
    ShortenAtQuorum,
    /// delete a hinted copy as soon as it is sent
    DeleteHintEarly,
    /// keep a fallback's actor after its copy was handed on
    KeepFallbackActor,
    /// count an owner and whoever stands in for it as two
    CountPositionTwice,
    /// say in every exchange that all is the same
    AlwaysInSync,
    /// forget a tombstone before every owner has seen it
    GcEarly,
    /// forget the last writer's delete while fallbacks may hold older writes
    GcLwwEarly,
    /// take a version that was seen and replaced for a new one
    AcceptSuperseded,
    /// answer a read without asking what became of a version
    ReadUncovered,
    /// show a value that has expired
    ReturnExpired,
    /// a touch undoes a concurrent delete
    TouchUndoesDelete,
    /// check a condition on the coordinator's copy alone
    TrustLocalReplica,
    /// purge a value by one node's clock
    PurgeByOneClock,
    /// show or store a value that was left out of an answer
    ReturnOmitted,
    /// answer a read with less than its session has seen
    IgnoreSession,
    /// count again after a loss before everything was pulled
    FinishRecoveryEarly,
    /// hear a node that was removed
    AcceptRemovedNode,
    /// drop a partition before its owners have it
    DropUnconfirmed,
    /// show a partition to others while it is dropped
    ServeWhileDropping,
    /// take a page of removed rows for the end of a partition that is dropped
    StopAtGap,
    /// let readers ask new owners before they have everything
    ReadNewEarly,
    /// take a new owner for complete at once
    CompleteEarly,
    /// take a new owner for complete after one old owner's copy
    OneSource,
    /// count a copy that began before its source was fenced
    CountUnfenced,
    /// count a layout before it is on the disk
    FenceEarly,
    /// keep what was copied under a change that was taken back
    KeepCancelledTransfer,
    /// carry acknowledgements over from an earlier epoch
    CarryAcks,
    /// take over what another has seen without comparing
    MergeSeenUncompared,
    /// decide on a layout without a majority
    DecideWithoutMajority,
    /// let both halves of a split partition go on with its tenure
    ShareEpochAfterSplit,
    /// wait for owners that are gone for good
    WaitForLostOwners,
    /// only forget a plan that is aborted
    AbortLocally,
    /// let a node vote that may have lost its vote
    VoteTwice,
    /// serve by an old ring file after the disk was lost
    ServeOldRing,
    /// believe a restored node that remembers a start from before a loss
    TrustStaleTimeline,
    /// say that all is well while copies do not count
    HealthyTooSoon,
    /// take any later layout
    TakeAnyLayout,
    /// adopt a layout in one lane alone
    LayoutInOneShard,
    /// notice a loss in one lane alone
    DataLossInOneShard,
    /// take a reply to the wrong lane
    WrongShard,
    /// cut a page of an exchange at a hash
    EndPageAtHash,
    /// show a page of a group as one owner has it
    RangeFromOneOwner,
    /// data types: keep an element that the other side has removed
    CrdtKeepRemoved,
    /// data types: let a delete end only what it has heard of
    CrdtDeleteObservedOnly,
    /// data types: let a deadline end only what its node has heard of
    CrdtExpireObservedOnly,
    /// data types: keep the deadline of a key that has become empty
    CrdtKeepDeadline,
    /// data types: show one of concurrent versions
    CrdtNoMerge,
    /// data types: let a delete leave no deadline
    CrdtDropDeadline,
    /// data types: give a count the stamp of its last increment
    CrdtCounterTimestamp,
    /// data types: count a lifetime from the clock, not from the stamp
    CrdtTtlFromClock,
    /// data types: remove or renew without a read at R
    CrdtSkipQuorumRead,
    /// data types: begin an expired key anew without a read at R
    CrdtTrustLocalExpiry,
    /// data types: collect a counter by overwriting it
    CrdtOverwriteCounter,
    /// data types: forget versions one by one
    CrdtPartialGc,
    /// data types: purge a version when it has expired
    CrdtPurgeVersion,
    /// data types: begin a forgotten key without a floor
    CrdtNoClearAfterGc,
}

impl Bug {
    /// Whether the bug only has an effect when the ring changes.
    #[must_use]
    pub const fn affects_ring(self) -> bool {
        matches!(
            self,
            Self::AcceptRemovedNode
                | Self::DropUnconfirmed
                | Self::ServeWhileDropping
                | Self::StopAtGap
                | Self::ReadNewEarly
                | Self::CompleteEarly
                | Self::OneSource
                | Self::CountUnfenced
                | Self::FenceEarly
                | Self::KeepCancelledTransfer
                | Self::CarryAcks
                | Self::DecideWithoutMajority
                | Self::ShareEpochAfterSplit
                | Self::WaitForLostOwners
                | Self::AbortLocally
                | Self::VoteTwice
                | Self::ServeOldRing
                | Self::TakeAnyLayout
                | Self::LayoutInOneShard
        )
    }
}

static ACTIVE: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Activates a bug, and deactivates the previous one.
pub fn plant(bug: Bug) {
    ACTIVE.store(bug as usize, Ordering::Relaxed);
}

/// Whether this bug is active.
#[must_use]
pub fn is_active(bug: Bug) -> bool {
    ACTIVE.load(Ordering::Relaxed) == bug as usize
}

/// Whether the bug with this name is active. Always `false` without `--cfg gramme_planted`.
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        cfg!(gramme_planted) && $crate::plant::is_active($crate::plant::Bug::$bug)
    };
}
