//! Detects the memory that is available to this process.

use std::fs;
use std::path::{Path, PathBuf};

use crate::config::MIN_MEMORY_MIB;

/// The amount of memory assumed if the system does not report it.
const DEFAULT_MEMORY_BYTES: u64 = 4 << 30;

/// Returns the machine's memory or the process's cgroup limit, whichever is smaller, in bytes.
pub fn available() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| total(&text))
        .unwrap_or(DEFAULT_MEMORY_BYTES);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limits(Path::new("/sys/fs/cgroup"), &groups).into_iter().fold(machine, u64::min)
}

fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? << 10)
}

/// Returns the memory limits of the process's cgroups (v1 or v2) and all their ancestors, which are mounted at `mount`.
fn cgroup_limits(mount: &Path, groups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for group in groups.lines() {
        let mut parts = group.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, files): (_, &[&str]) = match controllers {
            // The kernel throttles a process above `memory.high`, which systemd's `MemoryHigh=` sets.
            "" => (mount.to_owned(), &["memory.max", "memory.high"]),
            names if names.split(',').any(|names| names == "memory") => {
                (mount.join("memory"), &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        // In a container, the cgroup path may refer to the host's hierarchy, while the container's own files
        // are at the root.
        let own = root.join(path.trim_start_matches('/'));
        let read = |file: PathBuf| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
        for above in own.ancestors().take_while(|above| above.starts_with(&root)) {
            limits.extend(files.iter().filter_map(|file| read(above.join(file))));
        }
    }
    limits
}

/// Returns the `max_memory_mib` for each of `nodes` nodes that share `available` bytes.
///
/// The result exceeds an even share if a node could not start with that.
pub fn share_mib(available: u64, nodes: usize, max_value_bytes: usize) -> usize {
    // Each 16 MiB of memory allow values of another 128 KiB.
    let for_values = max_value_bytes.div_ceil(128 << 10) * 16;
    ((available >> 20) as usize / nodes).max(for_values).max(MIN_MEMORY_MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_detected() {
        assert_eq!(total("MemTotal:       24582532 kB\nMemFree: 1 kB\n"), Some(24_582_532 << 10));
        assert!((128 << 20..1 << 50).contains(&available()));
    }

    #[test]
    fn hard_and_throttling_limits_of_all_ancestors_apply() {
        let mount = tempfile::tempdir().expect("a directory");
        fs::create_dir(mount.path().join("service")).expect("a directory");
        for (file, limit) in
            [("memory.max", "9\n"), ("service/memory.max", "max\n"), ("service/memory.high", "5\n")]
        {
            fs::write(mount.path().join(file), limit).expect("a file");
        }
        assert_eq!(cgroup_limits(mount.path(), "12:cpuset:/\n0::/service/missing\nnonsense"), [5, 9]);
    }

    #[test]
    fn nodes_share_memory_evenly_above_minimum() {
        assert_eq!(share_mib(24 << 30, 3, 1 << 20), 8 << 10);
        assert_eq!(share_mib(1 << 30, 5, 1 << 20), MIN_MEMORY_MIB);
    }
}
