//! The faults that the simulator can inject, and counters of how often each one fired.
//!
//! An enabled fault that never fires tests nothing, and a prototype missed two planted bugs for that reason
//! alone. Each fault therefore has a name, each run prints the enabled faults, and every injection is
//! counted.

use std::fmt;
use std::str::FromStr;

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A kind of fault that the simulator can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault { $($(#[$doc])* $variant,)* }

        impl Fault {
            /// All kinds of faults.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the name that selects this fault on the simulator's command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

faults! {
    /// A message is lost.
    Drop = "drop",
    /// A message arrives twice.
    Duplicate = "duplicate",
    /// A message is delayed.
    Delay = "delay",
    /// Messages are reordered.
    Reorder = "reorder",
    /// A connection is overloaded and rejects a message.
    Busy = "busy",
    /// A connection closes although both nodes are healthy.
    Disconnect = "disconnect",
    /// A network partition blocks one direction between two nodes.
    OneWayPartition = "one-way-partition",
    /// A network partition separates some pairs of nodes.
    PartialPartition = "partial-partition",
    /// A simulated fault that isolates several nodes from the network at once and reconnects them in random
    /// order.
    Swizzle = "swizzle",
    /// Messages to a node arrive late.
    SlowNode = "slow-node",
    /// A disk is slow.
    SlowDisk = "slow-disk",
    /// A disk stalls completely for up to a few seconds.
    DiskStall = "disk-stall",
    /// A process is paused, and receives all queued inputs when it resumes.
    Freeze = "freeze",
    /// A process crashes while the operating system keeps running.
    Crash = "crash",
    /// A process crashes and is not restarted for a long time.
    LongOutage = "long-outage",
    /// A process restarts many times in quick succession and writes after each start, usually while another
    /// owner is isolated.
    CrashLoop = "crash-loop",
    /// One machine loses power.
    PowerLoss = "power-loss",
    /// All machines lose power at the same instant.
    ClusterPowerLoss = "cluster-power-loss",
    /// A disk is replaced by an empty one.
    DiskLost = "disk-lost",
    /// A node's data directory is replaced by an earlier snapshot.
    RolledBack = "rolled-back",
    /// A running node's data directory is copied, and the copy is started.
    Cloned = "cloned",
    /// Bits of stored objects flip.
    BitFlip = "bit-flip",
    /// Reading a row fails.
    ReadError = "read-error",
    /// Writing a batch fails.
    WriteError = "write-error",
    /// A sync fails, and its batches never become durable.
    SyncError = "sync-error",
    /// A disk is full for a while.
    DiskFull = "disk-full",
    /// A wall clock jumps forward or backward.
    ClockJump = "clock-jump",
    /// A client's request is lost.
    LostRequest = "lost-request",
    /// The response to a client is lost.
    LostReply = "lost-reply",
    /// A client's request arrives twice.
    RepeatedRequest = "repeated-request",
    /// A node receives more concurrent requests than it accepts.
    Overload = "overload",
    /// A bucket's properties are changed.
    PropertyChange = "property-change",
    /// A simulated fault that changes cluster membership or node weights, so that partitions move between
    /// nodes.
    RingChange = "ring-change",
    /// A machine is permanently lost, and the operator force-removes it.
    NodeLost = "node-lost",
    /// An operator replaces the disks of all nodes one at a time, whenever the cluster status is healthy.
    DiskReplacement = "disk-replacement",
    /// A process hands over its keys, exits and is started again.
    PlannedRestart = "planned-restart",
    /// The link between two nodes breaks for a long time.
    BrokenLink = "broken-link",
    /// Each sync of a disk is slow, for up to minutes.
    SlowSyncs = "slow-syncs",
    /// Each read of a disk is slow and occupies a reader thread, for up to minutes.
    SlowReads = "slow-reads",
    /// No read of a disk completes, for up to minutes.
    HungReads = "hung-reads",
    /// A node's links lose packets for up to minutes, so that messages wait for retransmissions.
    PacketLoss = "packet-loss",
    /// A node's links have a low bandwidth, for up to minutes.
    SlowLink = "slow-link",
}

impl Fault {
    /// The faults that slow one node down, and that can outlast every timeout.
    pub(crate) const SLOWDOWNS: [Self; 5] =
        [Self::SlowSyncs, Self::SlowReads, Self::HungReads, Self::PacketLoss, Self::SlowLink];

    /// Returns `true` if the fault destroys synced data.
    ///
    /// Only one node per run gets such faults, because with two an acknowledged write could legitimately be
    /// lost.
    #[must_use]
    pub const fn is_destructive(self) -> bool {
        matches!(self, Self::DiskLost | Self::RolledBack | Self::Cloned | Self::BitFlip)
    }

    const fn bit(self) -> u64 {
        1 << self as u64
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = || Self::ALL.map(Self::name).join(", ");
        let fault = Self::ALL.into_iter().find(|fault| fault.name() == name);
        fault.ok_or_else(|| format!("unknown fault '{name}'; valid faults: {}", known()))
    }
}

/// A set of faults.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultSet(u64);

impl FaultSet {
    /// Returns the set of all faults.
    #[must_use]
    pub fn all() -> Self {
        Fault::ALL.into_iter().collect()
    }

    /// Returns `true` if the set contains `fault`.
    #[must_use]
    pub const fn has(self, fault: Fault) -> bool {
        self.0 & fault.bit() != 0
    }

    /// Returns a copy of the set without `fault`.
    #[must_use]
    pub const fn without(self, fault: Fault) -> Self {
        Self(self.0 & !fault.bit())
    }

    /// Returns an iterator over the faults in the set.
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.into_iter().filter(move |fault| self.has(*fault))
    }
}

impl FromIterator<Fault> for FaultSet {
    fn from_iter<I: IntoIterator<Item = Fault>>(faults: I) -> Self {
        Self(faults.into_iter().fold(0, |bits, fault| bits | fault.bit()))
    }
}

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("none");
        }
        f.write_str(&self.iter().map(Fault::name).collect::<Vec<_>>().join(","))
    }
}

impl fmt::Debug for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for FaultSet {
    type Err = String;

    fn from_str(names: &str) -> Result<Self, String> {
        match names {
            "none" => Ok(Self::default()),
            "all" => Ok(Self::all()),
            names => names.split(',').map(Fault::from_str).collect(),
        }
    }
}

/// Counters of how often each kind of fault was injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultCounts([u64; Fault::ALL.len()]);

impl Default for FaultCounts {
    fn default() -> Self {
        Self([0; Fault::ALL.len()])
    }
}

impl FaultCounts {
    /// Returns the number of times that `fault` was injected.
    #[must_use]
    pub const fn get(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    pub(crate) const fn record(&mut self, fault: Fault) {
        self.0[fault as usize] += 1;
    }

    /// Adds the injected fault counts of another simulation run to these counts.
    pub fn add(&mut self, other: &Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count += more;
        }
    }

    /// Returns the faults in `enabled` that were never injected.
    #[must_use]
    pub fn never_fired(&self, enabled: FaultSet) -> Vec<Fault> {
        enabled.iter().filter(|fault| self.get(*fault) == 0).collect()
    }
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fired = Fault::ALL.into_iter().filter(|fault| self.get(*fault) > 0);
        let words: Vec<_> = fired.map(|fault| format!("{fault} {}", self.get(fault))).collect();
        f.write_str(&words.join(", "))
    }
}
