//! Finds how much memory is free in this process's container (cgroup). A [load](mod@crate::replay) uses this figure to
//! fail with an error instead of being killed.

use std::fs;
use std::path::Path;

use super::memory_bound::memory_headroom;

/// The minimum memory that is reserved for everything except a load's maps.
const RESERVE_MIN: u64 = 128 << 20;

/// The key in cgroup version 1's `memory.stat` that gives the lowest limit of a group and its ancestors. A container
/// may be unable to see the ancestors themselves.
const INHERITED_LIMIT: &str = "hierarchical_memory_limit";

/// The files of a cgroup's memory controller.
struct Controller {
    /// Above any of these, the kernel kills or throttles the group's processes.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The keys in `memory.stat` of the usage that the kernel can reclaim. They exclude tmpfs.
    reclaimable: &'static [&'static str],
}

const VERSION_1: Controller = Controller {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file", "total_inactive_file"],
};
const VERSION_2: Controller = Controller {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: &["active_file", "inactive_file", "slab_reclaimable"],
};

/// A memory budget for a load's maps, in bytes: what is free now in the process's cgroup and in its ancestors, minus a
/// reserve. The page cache counts as free. The reserve is an eighth, at least 128 MiB, but at most half. `None` if no
/// limit is set or readable.
pub fn memory_limit() -> Option<u64> {
    match memory_headroom() {
        // The program has set a bound on its own memory. That bound already leaves a reserve to other processes, so the
        // budget is three quarters of what is left within it.
        Some(headroom) => Some(headroom - headroom / 4),
        None => free_container_memory().map(without_reserve),
    }
}

/// The bytes that this process could still use before a cgroup kills or throttles it, or a process that shares its
/// limit. `None` if no limit is set or readable.
pub fn free_container_memory() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    free_in_groups(&groups, Path::new("/sys/fs/cgroup"))
}

fn without_reserve(free: u64) -> u64 {
    free - (free / 8).max(RESERVE_MIN).min(free / 2)
}

/// The smallest free memory among the process's cgroups and their ancestors. `groups` is the text of
/// `/proc/self/cgroup`.
fn free_in_groups(groups: &str, mount: &Path) -> Option<u64> {
    groups.lines().filter_map(|line| free_in_hierarchy(line, mount)).min()
}

/// The smallest free memory among one cgroup and its ancestors, or `None` if none of them limits memory. `line` is a
/// line of `/proc/self/cgroup`, in the format `number:controllers:path`.
fn free_in_hierarchy(line: &str, mount: &Path) -> Option<u64> {
    let (_, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;
    // Version 2 has a single, unnamed hierarchy. Version 1 has a separate hierarchy for memory.
    let (root, controller) = if controllers.is_empty() {
        (mount.to_path_buf(), VERSION_2)
    } else if controllers.split(',').any(|name| name == "memory") {
        (mount.join("memory"), VERSION_1)
    } else {
        return None;
    };
    let group = root.join(path.trim_start_matches('/'));
    let enclosing = group.ancestors().take_while(|group| group.starts_with(&root));
    enclosing.filter_map(|group| controller.free(group)).min()
}

impl Controller {
    /// The group's limit minus its unreclaimable usage, or `None` if it has no limit.
    fn free(&self, group: &Path) -> Option<u64> {
        let number = |file| fs::read_to_string(group.join(file)).ok()?.trim().parse::<u64>().ok();
        let statistics = fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
        let statistic = |key: &str| {
            statistics.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse::<u64>().ok())
        };

        let limits = self.limits.iter().copied().filter_map(number).chain(statistic(INHERITED_LIMIT));
        // No limit is "max" in version 2, and a huge number in version 1.
        let limit = limits.min().filter(|limit| *limit < 1 << 60)?;

        let reclaimable = self.reclaimable.iter().copied().filter_map(statistic).fold(0, u64::saturating_add);
        let used = number(self.usage).unwrap_or(0).saturating_sub(reclaimable);
        Some(limit.saturating_sub(used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_limit_leaves_a_budget() {
        let mib = [32, 128, 256, 512, 8192].map(|limit| without_reserve(limit << 20) >> 20);
        assert_eq!(mib, [16, 64, 128, 384, 7168]);
    }

    fn mount_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        mount
    }

    #[test]
    #[cfg_attr(miri, ignore = "Miri has no file system here")]
    fn the_smallest_enclosing_cgroup_limit_applies() {
        let mount = mount_with(&[
            ("a/memory.max", "5000\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "7000\n"),
            ("memory/x/memory.limit_in_bytes", "9223372036854771712\n"),
        ]);
        let mount = mount.path();
        assert_eq!(free_in_groups("0::/a/b/c\n", mount), Some(5000));
        assert_eq!(free_in_groups("0::/\n", mount), None);
        assert_eq!(free_in_groups("3:cpu:/a\n4:memory:/x\n", mount), None);
        fs::write(mount.join("memory/memory.limit_in_bytes"), "800\n").unwrap();
        assert_eq!(free_in_groups("3:cpu:/a\n4:memory,x:/x\n0::/a\n", mount), Some(800));
        assert_eq!(free_in_groups("nonsense\n", mount), None);
    }

    #[test]
    #[cfg_attr(miri, ignore = "Miri has no file system here")]
    fn a_brokers_heap_and_tmpfs_are_not_free_but_its_page_cache_is() {
        let mount = mount_with(&[
            ("pod/memory.max", "8000\n"),
            ("pod/memory.current", "7900\n"),
            ("pod/memory.stat", "anon 6000\nfile 1800\nshmem 300\nactive_file 1000\ninactive_file 500\n"),
            ("pod/sidecar/memory.max", "4000\n"),
            ("pod/sidecar/memory.current", "10\n"),
            ("full/memory.max", "8000\n"),
            ("full/memory.current", "8001\n"),
            ("memory/memory.limit_in_bytes", "8000\n"),
            ("memory/memory.usage_in_bytes", "7000\n"),
            ("memory/memory.stat", "active_file 7\ntotal_active_file 100\ntotal_inactive_file 200\n"),
        ]);
        let free = |groups| free_in_groups(groups, mount.path());
        assert_eq!(free("0::/pod\n"), Some(1600));
        assert_eq!(free("0::/pod/sidecar\n"), Some(1600));
        assert_eq!(free("0::/full\n"), Some(0));
        assert_eq!(free("4:memory:/\n"), Some(1300));
    }

    #[test]
    #[cfg_attr(miri, ignore = "Miri has no file system here")]
    fn a_throttling_limit_and_a_hidden_parents_limit_apply() {
        let mount = mount_with(&[
            ("soft/memory.max", "max\n"),
            ("soft/memory.high", "3000\n"),
            ("both/memory.max", "2000\n"),
            ("both/memory.high", "3000\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.usage_in_bytes", "100\n"),
            ("memory/memory.stat", "hierarchical_memory_limit 4000\nhierarchical_memsw_limit 8000\n"),
        ]);
        let free = |groups| free_in_groups(groups, mount.path());
        assert_eq!(free("0::/soft\n"), Some(3000));
        assert_eq!(free("0::/both\n"), Some(2000));
        assert_eq!(free("4:memory:/ecs/task/container\n"), Some(3900));
    }
}
