//! The kinds of faults, and how often each one fired.
//!
//! An enabled fault that never fires tests nothing. A prototype missed two planted bugs for that reason alone. So each fault
//! has a name, each run prints the enabled ones, and all are counted.

use std::fmt;
use std::str::FromStr;

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// One kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault { $($(#[$doc])* $variant,)* }

        impl Fault {
            /// Every kind.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// The fault's name on the command line.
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
    /// A message is late.
    Delay = "delay",
    /// Messages overtake each other.
    Reorder = "reorder",
    /// A connection is overloaded, and refuses a message.
    Busy = "busy",
    /// A connection ends though both sides are healthy.
    Disconnect = "disconnect",
    /// One direction between two nodes is cut.
    OneWayPartition = "one-way-partition",
    /// Some pairs of nodes are cut off from each other.
    PartialPartition = "partial-partition",
    /// Nodes are cut off one by one, and reconnected in another order.
    Swizzle = "swizzle",
    /// Messages to a node arrive late.
    SlowNode = "slow-node",
    /// A disk is slow.
    SlowDisk = "slow-disk",
    /// A disk does nothing at all for seconds.
    DiskStall = "disk-stall",
    /// A process is paused, and then gets all inputs of that time at once.
    Freeze = "freeze",
    /// A process ends without notice; the operating system goes on.
    Crash = "crash",
    /// A process ends, and is not restarted for a long time.
    LongOutage = "long-outage",
    /// One machine loses its power.
    PowerLoss = "power-loss",
    /// All machines lose their power at one instant.
    ClusterPowerLoss = "cluster-power-loss",
    /// A disk is replaced by an empty one.
    DiskLost = "disk-lost",
    /// A directory is replaced by an earlier snapshot of itself.
    RolledBack = "rolled-back",
    /// A running node's directory is copied, and the copy started.
    Cloned = "cloned",
    /// Bits of stored objects flip.
    BitFlip = "bit-flip",
    /// Reading a row fails.
    ReadError = "read-error",
    /// Writing a batch fails.
    WriteError = "write-error",
    /// A sync fails, and its batches never reach the platter.
    SyncError = "sync-error",
    /// A disk is full for a while.
    DiskFull = "disk-full",
    /// A wall clock jumps forwards or backwards.
    ClockJump = "clock-jump",
    /// A client's request is lost.
    LostRequest = "lost-request",
    /// The answer to a client is lost.
    LostReply = "lost-reply",
    /// A client's request arrives twice.
    RepeatedRequest = "repeated-request",
    /// A node gets more requests at the same time than it accepts.
    Overload = "overload",
    /// A bucket's properties are changed.
    PropertyChange = "property-change",
    /// Members or their weights change, and partitions move.
    RingChange = "ring-change",
    /// A machine never comes back, and the operator lets the others go on without it.
    NodeLost = "node-lost",
    /// An operator gives all nodes new disks, one after the other, each time when the status says that all is well.
    DiskReplacement = "disk-replacement",
}

impl Fault {
    /// Whether the fault destroys synced data. Only one node per run gets such faults, since with two an acknowledged write
    /// could be lost without any bug.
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
        fault.ok_or_else(|| format!("there is no fault '{name}'; there are {}", known()))
    }
}

/// A set of faults.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultSet(u64);

impl FaultSet {
    /// All faults.
    #[must_use]
    pub fn all() -> Self {
        Fault::ALL.into_iter().collect()
    }

    /// Whether the set contains a fault.
    #[must_use]
    pub const fn has(self, fault: Fault) -> bool {
        self.0 & fault.bit() != 0
    }

    /// The set without one fault.
    #[must_use]
    pub const fn without(self, fault: Fault) -> Self {
        Self(self.0 & !fault.bit())
    }

    /// The faults in the set.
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

/// How often each fault fired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultCounts([u64; Fault::ALL.len()]);

impl Default for FaultCounts {
    fn default() -> Self {
        Self([0; Fault::ALL.len()])
    }
}

impl FaultCounts {
    /// How often a fault fired.
    #[must_use]
    pub const fn get(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    pub(crate) const fn record(&mut self, fault: Fault) {
        self.0[fault as usize] += 1;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(count, more)| *count += more);
    }

    /// The faults of `enabled` that never fired.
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
