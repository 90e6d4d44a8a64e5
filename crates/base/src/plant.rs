//! Planted bugs: deliberate defects that verify that the tests can detect them.
//!
//! If a simulator finds no bugs, either there are none or it cannot detect them. The only way to find out is
//! to add a bug that it must find. Code behind a `#[cfg]` is a poor fit, because it is normally not compiled
//! and soon stops working.
//!
//! Instead, `if planted!(ReturnStaged) { … }` is ordinary code that is always compiled and linted. Without
//! `--cfg gramme_planted`, the macro is the constant `false`, and the compiler removes the bug. Only one bug
//! is active at a time. Bugs that can be simulated from outside a state machine, for example by dropping an
//! input, are implemented in the simulator.

use core::sync::atomic::{AtomicUsize, Ordering};

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $variant:ident,)*) => {
        /// A deliberate bug that the simulator must detect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug { $($(#[doc = $doc])* $variant,)* }

        impl Bug {
            /// All planted bugs, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns a one-line description of the bug.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),*),)* }
            }
        }
    };
}

bugs! {
    /// acknowledge a write before it is durable
    AckBeforeDurable,
    /// merge concurrent versions by last-write-wins
    LastWriteWins,
    /// complete a get after the first replica's reply
    FirstReply,
    /// reuse a dot after a crash
    ReuseDot,
    /// keep the actor epoch after the data directory was rolled back
    KeepActorEpoch,
    /// return the key's full context from a put
    FullContext,
    /// treat a read error as "not found"
    ReadErrorIsAbsent,
    /// return a staged write before it is durable
    ReturnStaged,
    /// apply a duplicated message twice
    ApplyTwice,
    /// resend a put after a lost reply
    SendAgain,
    /// accept a reply to an earlier request
    OldReply,
    /// retry a failed fsync
    RetrySync,
    /// treat corruption as a transient disk error
    CorruptionAsTransient,
    /// advance a version vector entry without the versions that superseded the older ones
    AdvanceWithoutSuccessors,
    /// forward a duplicate of a put to another owner
    ForwardDuplicate,
    /// count one node's acknowledgment twice
    CountTwice,
    /// retry a put on another node when its outcome is unknown
    RetryUnknown,
    /// count a recovering replica's acknowledgment toward the quorum
    CountRecovering,
    /// trust a data directory that was rolled back past acknowledged writes
    IgnoreRollback,
    /// treat all dots that a version vector entry covers as seen
    SeenFromVector,
    /// report that nothing was changed when too few replicas acknowledged
    DenyChange,
    /// advance a context's vector entry to a dot that is added to it
    AdvanceToDot,
    /// evict a put's deduplication entry as soon as the reply is sent
    EvictDedupEarly,
    /// skip advancing a version vector entry if the stored object is large
    DecideByStoredSize,
    /// trust all clocks and timestamps regardless of skew
    TrustClock,
    /// shorten a put's returned context before every owner has merged the put
    ShortenAtQuorum,
    /// delete a hint as soon as it is sent
    DeleteHintEarly,
    /// backlog: send a version again while it is in transit
    SendInTransit,
    /// keep a fallback's actor after its hint was delivered
    KeepFallbackActor,
    /// count an owner and its fallback as two replicas
    CountPositionTwice,
    /// report no differences in every anti-entropy exchange
    AlwaysInSync,
    /// collect a tombstone before every owner has seen it
    GcEarly,
    /// collect a last-write-wins tombstone while fallbacks may hold older writes
    GcLwwEarly,
    /// accept a superseded version as new
    AcceptSuperseded,
    /// complete a read without checking whether a version was superseded
    ReadUncovered,
    /// return an expired value
    ReturnExpired,
    /// let a touch undo a concurrent delete
    TouchUndoesDelete,
    /// check a precondition on the coordinator's replica only
    TrustLocalReplica,
    /// purge an expired value based on one node's clock
    PurgeByOneClock,
    /// return or store a value that was omitted from a reply
    ReturnOmitted,
    /// treat a value that was omitted from the reply to a follow-up query as received
    ForgetOmitted,
    /// count an owner that a get has not queried toward its quorum
    CountReserve,
    /// local gets: ignore that the other owner's digest differs
    ConfirmAny,
    /// local gets: use a digest that was requested before the get arrived
    ConfirmEarly,
    /// local gets: return a staged write before it is durable
    ConfirmStaged,
    /// withhold a differing row from a peer that lacks one of its versions
    WithholdDiffering,
    /// return an older state than the session has already seen
    IgnoreSession,
    /// become quorum-eligible after data loss before the full sync completes
    FinishRecoveryEarly,
    /// drop a partition before its owners have received it
    DropUnconfirmed,
    /// treat a page of removed rows as the end of a partition that is being dropped
    StopAtGap,
    /// read from new owners before their transfer is complete
    ReadNewEarly,
    /// mark a new owner's transfer as complete immediately
    CompleteEarly,
    /// mark a new owner's transfer as complete after syncing from one old owner
    OneSource,
    /// merge another replica's seen-set without comparing data
    MergeSeenUncompared,
    /// commit a layout without a majority
    DecideWithoutMajority,
    /// let both halves of a split partition keep its actor epoch
    ShareEpochAfterSplit,
    /// wait for owners that are permanently lost
    WaitForLostOwners,
    /// abort a plan on the local node only
    AbortLocally,
    /// serve requests using a stale ring file after disk loss
    ServeOldRing,
    /// trust a restored peer that reports a timeline from before a data loss
    TrustStaleTimeline,
    /// report the cluster as healthy while replicas are not quorum-eligible
    HealthyTooSoon,
    /// adopt any newer layout without validation
    TakeAnyLayout,
    /// adopt a layout in one shard only
    LayoutInOneShard,
    /// handle data loss in one shard only
    DataLossInOneShard,
    /// route a reply to the wrong shard
    WrongShard,
    /// end a page of an anti-entropy exchange at a hash instead of a key
    EndPageAtHash,
    /// return a key group's range query from one owner only
    RangeFromOneOwner,
    /// watches: notify when a write is staged instead of when it is durable
    WakeAtStage,
    /// watches: ignore a notification that arrives during a read
    IgnoreWakeDuringRead,
    /// list the keys of a partition from one owner only
    ListFromOneOwner,
    /// confirm the draft of a listing although the Merkle roots differ
    ConfirmAnyDraft,
    /// data types: keep an element that the other replica has removed
    CrdtKeepRemoved,
    /// data types: let a delete remove only the writes that it has observed
    CrdtDeleteObservedOnly,
    /// data types: let expiry remove only the writes that its node has observed
    CrdtExpireObservedOnly,
    /// data types: keep the deadline of a key that has become empty
    CrdtKeepDeadline,
    /// data types: return one of several concurrent versions without merging
    CrdtNoMerge,
    /// data types: drop the deadline on delete
    CrdtDropDeadline,
    /// data types: give a count the timestamp of its last increment
    CrdtCounterTimestamp,
    /// data types: compute expiry from the wall clock instead of the write's timestamp
    CrdtTtlFromClock,
    /// data types: remove or renew without a quorum read
    CrdtSkipQuorumRead,
    /// data types: increment or add on the coordinator's replica without reading other owners
    CrdtTrustLocalReplica,
    /// data types: let a deadline extend a key that had expired before it was set
    CrdtReviveExpired,
    /// data types: keep a count that precedes the assignment of its field
    CrdtKeepOverwrittenCount,
    /// data types: remove another node's count, instead of taking the observed amount
    CrdtRemoveWholeCount,
    /// data types: let a delete remove the counts that started before it
    CrdtDeleteClearsCounts,
    /// data types: keep the taken amount of the copy with the latest total
    CrdtTakenFromLatestCopy,
    /// data types: let an expiry stand although another node has extended the key
    CrdtFinalExpiry,
    /// data types: keep the subtraction of a count that was deleted
    CrdtUnanchoredDrain,
    /// data types: drop idle writers without a floor, while an owner may still have their elements
    CrdtForgetWriters,
    /// data types: raise the floor above writes that the coordinator has not received
    CrdtEarlyFloor,
    /// data types: continue a count after a restart without reading every owner
    CrdtTakeOverEarly,
    /// start a forwarded put after the forwarding node has given up on it
    StartLateForward,
    /// coordinate a put that depends on the current value at any owner
    NoRouting,
    /// transactions: run a plain SET at any owner
    SetAtAnyOwner,
    /// transactions: do not read before a plain SET at a new coordinator
    BlindAfterHandover,
    /// transactions: let a plain SET overtake the writes of a lock's holder
    SetOvertakesQueue,
    /// transactions: apply a plain SET with the current time after it was repeated elsewhere
    IgnoreTimestampLimit,
    /// transactions: read without the key's coordinator
    ReadAnyOwners,
    /// transactions: read while the writes of a lock's holder are queued
    ReadPastQueue,
    /// transactions: answer an ordered read at a former coordinator
    ReadAtFormerCoordinator,
    /// transactions: confirm each key of a read of several keys alone
    ConfirmEachKeyAlone,
    /// transactions: take no locks
    NoLocks,
    /// transactions: write a key that is locked for reading
    WriteIgnoresReadLock,
    /// transactions: let the clients that share a lock use it in any order
    IgnoreTurns,
    /// transactions: keep later keys while waiting for a lock
    KeepLaterKeys,
    /// transactions: keep locks while waiting for a handover
    WaitForHandover,
    /// transactions: release a key before it is read
    UnlockBeforeRead,
    /// transactions: commit both keys of a move at once
    OneWave,
    /// transactions: hand over a locked key
    HandoverIgnoresLocks,
    /// transactions: keep the locks of a failed node
    KeepLocksOfDead,
    /// send a routed put to the next owner if the first is overloaded
    RouteAroundOverload,
    /// handover: start a routed put while another owner still claims its key
    IgnoreClaims,
    /// handover: apply a claim from an older layout to the current one
    IgnoreClaimedLayout,
    /// handover: ignore the claim of a node that coordinates for this node's zone
    IgnoreCoveringClaim,
    /// sites: excuse an owner that is merely suspect
    ExcuseSuspectOwner,
    /// sites: excuse an owner that has served alone since its restart
    ExcuseProvisionalOwner,
    /// sites: fill a new owner from any site
    CopyFromAnySite,
    /// sites: recover a lost disk from any site
    RecoverFromAnySite,
    /// sites: check the thresholds of a transfer only for all owners together
    TransferIgnoresSites,
    /// sites: report a site's time without a member that has failed
    LagIgnoresFailedMember,
    /// handover: lower a claim while puts that it covers are running
    ReleaseBeforeDrain,
    /// handover: coordinate as soon as the node has started
    ServeAtOnce,
    /// handover: replace an unreachable coordinator that another node still reaches
    NoRelay,
    /// apply other puts to a key while a script is running on it
    NoScriptLock,
    /// strict keys: count a suspected owner as if a fallback had answered for it
    StrictSloppyQuorum,
    /// strict keys: send requests before the proposer has promised its own ballot
    StrictOwnPromiseLate,
    /// strict keys: accept a write whose ballot is below the promise
    StrictNoGuard,
    /// strict keys: reply to a read before the promise is synced
    StrictUnsyncedPromise,
    /// strict keys: store a version without raising the promise to its ballot
    StrictVersionKeepsPromise,
    /// strict keys: decide on the replies alone, without the version of the proposer
    StrictIgnoreOwnCopy,
    /// strict keys: skip the read although the version of the proposer has an older ballot
    StrictSkipReadAlways,
    /// strict keys: answer from a version that no majority has shown
    StrictTrustMinority,
    /// strict keys: answer from a version of an older ballot without writing it again
    StrictTrustOldBallot,
    /// strict keys: report a value as expired without writing a tombstone
    StrictUnwrittenExpiry,
    /// strict keys: purge expired values on each replica
    StrictPurgeByClock,
    /// strict keys: run a rejected write again without checking whether it took effect
    StrictRetryBlindly,
    /// strict keys: report that nothing was changed after a write was sent
    StrictFailAfterWrite,
    /// strict keys: read only from the owners that serve reads during a transfer
    StrictReadOneSet,
    /// strict keys: write only to the owners that serve reads during a transfer
    StrictWriteOneSet,
    /// strict keys: finish a full sync without adopting the promise of the peer
    StrictSyncKeepsPromise,
    /// strict keys: count the replies of a replica that has lost data
    StrictCountRecovering,
    /// strict keys: accept a version below the floor for a key that has none
    StrictNoFloor,
    /// strict keys: finish a full sync without adopting the floor of the peer
    StrictSyncKeepsFloor,
    /// strict keys: finish a full sync although a version below the floor of the peer arrived during it
    StrictSyncIgnoresStale,
    /// strict keys: raise the floor on the report of a replica that has lost data
    StrictFloorFromRecovering,
    /// strict keys: collect a tombstone that an owner has not seen
    StrictGcUnseen,
    /// strict keys: collect a tombstone although an owner has promised a higher ballot
    StrictGcUnpromised,
    /// strict keys: collect a tombstone although the floor of an owner is below it
    StrictGcUnfloored,
    /// data types: drain a counter by overwriting it
    CrdtOverwriteCounter,
    /// data types: garbage-collect versions individually
    CrdtPartialGc,
    /// data types: purge a version when it has expired
    CrdtPurgeVersion,
    /// data types: recreate a garbage-collected key without a clear timestamp
    CrdtNoClearAfterGc,
    /// data types: supersede an expired base, on which another node's extension rests
    CrdtDropExpiredBase,
    /// patches: merge a patch like a whole version
    PatchAsWhole,
    /// patches: omit the entries of the previous patch
    PatchDropEarlier,
    /// patches: leave no mark for a removed entry
    PatchForgetRemoval,
    /// patches: drop the patches that a write does not absorb
    PatchKeepOnlyBases,
    /// patches: drop the removal of an entry that no base has
    PatchDropUnbasedRemoval,
    /// patches: copy an absorbed entry without merging it with the other versions
    PatchCopyAbsorbed,
    /// patches: take the score beneath an entry from the merged state instead of the chain
    PatchBeneathFromMerged,
    /// patches: ignore loose patches in lengths and ranks
    PatchIgnoreLoose,
    /// patches: chain all versions by time instead of by their parents
    PatchChainByTime,
    /// patches: omit the entries of a patch that is concurrent with a fold or another patch
    PatchDropConcurrentMark,
    /// patches: store a patch whose withheld base is unknown
    PatchWithoutBase,
    /// patches: store a patch although a withheld patch beneath it is unknown
    PatchWithoutLowerPatch,
    /// upgrades: raise the cluster version although a member does not support it
    UpgradeWithoutSupport,
    /// upgrades: accept a put with a new feature before the cluster version allows it
    FeatureBeforeUpgrade,
    /// upgrades: mark batches with the supported version instead of the cluster version
    BatchVersionTooHigh,
    /// indexes: index only the value that the replica itself shows
    IndexVisibleOnly,
    /// indexes: ignore the fields in patches
    IndexIgnorePatches,
    /// indexes: keep the rows of a removed key
    IndexKeepRemoved,
    /// indexes: remove rows when a hint is deleted
    IndexRemoveForHint,
    /// indexes: keep the build of an index that was dropped and declared again
    IndexMatchByName,
    /// indexes: apply writes only once the build has finished
    IndexMaintainWhenReady,
    /// indexes: skip former partitions in a build
    IndexBuildOwnedOnly,
    /// indexes: build from the scanned state of a key that has changed since
    IndexBuildFromScan,
    /// indexes: store the position of a build before its rows
    IndexPositionFirst,
    /// indexes: answer queries before the build has finished
    IndexCountUnready,
    /// indexes: keep the build after rows were lost
    IndexKeepAfterLoss,
    /// indexes: answer queries while recovering
    IndexCountRecovering,
    /// indexes: check that a node may answer only before its scan
    IndexCheckBeforeOnly,
    /// indexes: check that a node may answer only after its scan
    IndexCheckAfterOnly,
    /// indexes: take candidates from one owner
    IndexOneOwner,
    /// indexes: require a quorum for only one set of owners
    IndexOneOwnerSet,
    /// indexes: end a round at the longest reply
    IndexLongestReply,
    /// indexes: return candidates without checking their value
    IndexTrustRows,
    /// indexes: accept a candidate that has any term
    IndexAnyTerm,
    /// indexes: skip a candidate that cannot be read
    IndexSkipFailedGet,
    /// indexes: leave the key out of the cursor
    IndexCursorWithoutKey,
}

impl Bug {
    /// Returns `true` if a scripted test of a single replica detects the bug, so that the simulator need not
    /// search for it.
    #[must_use]
    pub const fn has_scripted_test(self) -> bool {
        matches!(
            self,
            Self::WakeAtStage
                | Self::IgnoreWakeDuringRead
                | Self::CrdtEarlyFloor
                | Self::PatchWithoutBase
                | Self::PatchWithoutLowerPatch
                | Self::ConfirmEarly
                | Self::ConfirmStaged
                | Self::StrictOwnPromiseLate
                | Self::StrictNoGuard
                | Self::StrictUnsyncedPromise
                | Self::StrictVersionKeepsPromise
                | Self::StrictIgnoreOwnCopy
                | Self::StrictSkipReadAlways
                | Self::StrictTrustMinority
                | Self::StrictTrustOldBallot
                | Self::StrictRetryBlindly
                | Self::StrictFailAfterWrite
                | Self::StrictReadOneSet
                | Self::StrictWriteOneSet
                | Self::StrictSyncKeepsPromise
                | Self::StrictCountRecovering
                | Self::StrictNoFloor
                | Self::StrictSyncKeepsFloor
                | Self::StrictSyncIgnoresStale
                | Self::StrictFloorFromRecovering
                | Self::StrictGcUnseen
                | Self::StrictGcUnpromised
                | Self::StrictGcUnfloored
                | Self::IndexVisibleOnly
                | Self::IndexIgnorePatches
                | Self::IndexRemoveForHint
                | Self::IndexBuildOwnedOnly
                | Self::IndexBuildFromScan
                | Self::IndexPositionFirst
                | Self::IndexKeepAfterLoss
                | Self::IndexMatchByName
                | Self::IndexCountRecovering
                | Self::IndexCheckBeforeOnly
                | Self::IndexCheckAfterOnly
                | Self::IndexOneOwnerSet
        )
    }

    /// Returns `true` if the bug only has an effect during ring changes.
    #[must_use]
    pub const fn affects_ring(self) -> bool {
        matches!(
            self,
            Self::DropUnconfirmed
                | Self::StopAtGap
                | Self::ReadNewEarly
                | Self::CompleteEarly
                | Self::OneSource
                | Self::DecideWithoutMajority
                | Self::ShareEpochAfterSplit
                | Self::WaitForLostOwners
                | Self::AbortLocally
                | Self::ServeOldRing
                | Self::TakeAnyLayout
                | Self::LayoutInOneShard
                | Self::StrictWriteOneSet
        )
    }
}

static ACTIVE: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Activates `bug` and deactivates the previously active bug.
pub fn plant(bug: Bug) {
    ACTIVE.store(bug as usize, Ordering::Relaxed);
}

/// Returns `true` if `bug` is the active planted bug.
#[must_use]
pub fn is_active(bug: Bug) -> bool {
    ACTIVE.load(Ordering::Relaxed) == bug as usize
}

/// Evaluates to `true` if the named bug is active. Always `false` without `--cfg gramme_planted`.
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        cfg!(gramme_planted) && $crate::plant::is_active($crate::plant::Bug::$bug)
    };
}
