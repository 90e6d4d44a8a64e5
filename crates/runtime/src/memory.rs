//! Detects the available memory and divides it among the node's large buffers.
//!
//! A node in a small container that sized its buffers for the host's memory would be killed under load. Each
//! large buffer is therefore a fraction of the available memory, capped at a size that suffices for the
//! largest machines.

use std::fs;
use std::path::Path;

/// The amount of memory assumed if the system does not report it.
const DEFAULT_MEMORY_BYTES: u64 = 4 << 30;
const MIB: u64 = 1 << 20;

/// Returns the machine's memory or the process's cgroup limit, whichever is smaller, in bytes.
pub(crate) fn available() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| total(&text))
        .unwrap_or(DEFAULT_MEMORY_BYTES);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limits(&groups).into_iter().fold(machine, u64::min)
}

fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? << 10)
}

/// Returns the memory limits of the process's cgroups (v1 or v2) and all their ancestors.
fn cgroup_limits(groups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for group in groups.lines() {
        let mut parts = group.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            names if names.split(',').any(|names| names == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // In a container, the cgroup path may refer to the host's hierarchy, while the container's own files
        // are at the root.
        let root = Path::new(root);
        let own = root.join(path.trim_start_matches('/'));
        let around = own.ancestors().take_while(|above| above.starts_with(root));
        let read = |above: &Path| fs::read_to_string(above.join(file)).ok()?.trim().parse::<u64>().ok();
        limits.extend(around.filter_map(read));
    }
    limits
}

/// The memory limits of the node's large buffers, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The limit for in-flight HTTP and Redis requests and responses.
    pub(crate) client_requests: u64,
    /// The memory limit for the storage engine's in-memory buffer of objects, in bytes.
    pub(crate) buffer: u64,
    /// The memory limit for all requests that the node's replica is processing, in bytes.
    pub(crate) in_flight: u64,
    /// The memory limit for write batches that are waiting for the commit log, in bytes.
    pub(crate) staged: u64,
    /// The memory limit for the cache of recently used objects, in bytes.
    pub(crate) cached: u64,
}

impl MemoryBudget {
    pub(crate) const fn from_available(available: u64) -> Self {
        const fn share(all: u64, part: u64, min_mib: u64, max_mib: u64) -> u64 {
            let share = all / part;
            if share < min_mib * MIB {
                min_mib * MIB
            } else if share > max_mib * MIB {
                max_mib * MIB
            } else {
                share
            }
        }
        Self {
            client_requests: share(available, 8, 16, 256),
            buffer: share(available, 16, 8, 128),
            // With a smaller minimum, the largest objects would always be rejected.
            in_flight: share(available, 8, 64, 256),
            staged: share(available, 32, 8, 64),
            cached: share(available, 64, 1, 16),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_detected() {
        assert_eq!(total("MemTotal:       24582532 kB\nMemFree: 1 kB\n"), Some(24_582_532 << 10));
        assert!((128 * MIB..1 << 50).contains(&available()));
        assert!(cgroup_limits("12:cpuset:/\n0::/no/such/group\nnonsense").len() <= 1);
    }

    #[test]
    fn budget_scales_with_available_memory() {
        let large = MemoryBudget::from_available(24 << 30);
        assert_eq!((large.client_requests, large.buffer, large.staged), (256 * MIB, 128 * MIB, 64 * MIB));
        let MemoryBudget { client_requests, buffer, in_flight, staged, cached } =
            MemoryBudget::from_available(256 * MIB);
        assert!(client_requests + 2 * buffer + in_flight + staged + cached < 160 * MIB);
    }
}
