//! The memory limit of this process.

use std::fs;
use std::path::{Path, PathBuf};

/// The minimum reserve for everything except the maps.
const RESERVE_MIN: u64 = 128 << 20;

/// A memory budget for a load's maps, in bytes: the smallest limit of the process's cgroup and its ancestors, minus a
/// reserve. The reserve is an eighth, at least 128 MiB, but at most half of the limit. `None` if no limit is set or
/// readable.
pub fn memory_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    group_limit(&groups, Path::new("/sys/fs/cgroup")).map(without_reserve)
}

fn without_reserve(limit: u64) -> u64 {
    limit - (limit / 8).max(RESERVE_MIN).min(limit / 2)
}

/// The smallest limit of the groups that a process is in, as `/proc/self/cgroup` lists them.
fn group_limit(groups: &str, mount: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        // Version 2 has one hierarchy without a name; version 1 one for memory.
        let (root, file) = if controllers.is_empty() {
            (mount.to_path_buf(), "memory.max")
        } else if controllers.split(',').any(|name| name == "memory") {
            (mount.join("memory"), "memory.limit_in_bytes")
        } else {
            return None;
        };
        let group = root.join(path.trim_start_matches('/'));
        group
            .ancestors()
            .take_while(|group| group.starts_with(&root))
            .filter_map(|group| limit(group.join(file)))
            .min()
    });
    limits.min()
}

fn limit(file: PathBuf) -> Option<u64> {
    // No limit is "max" in version 2, and a huge number in version 1.
    fs::read_to_string(file).ok()?.trim().parse().ok().filter(|limit| *limit < 1 << 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_limit_leaves_a_budget() {
        let mib = [32, 128, 256, 512, 8192].map(|limit| without_reserve(limit << 20) >> 20);
        assert_eq!(mib, [16, 64, 128, 384, 7168]);
    }

    #[test]
    #[cfg_attr(miri, ignore = "Miri has no file system here")]
    fn the_smallest_enclosing_cgroup_limit_applies() {
        let mount = std::env::temp_dir().join(format!("redrive-memory-{}", std::process::id()));
        for directory in ["a/b/c", "memory/x"] {
            fs::create_dir_all(mount.join(directory)).unwrap();
        }
        let write = |file: &str, text: &str| fs::write(mount.join(file), text).unwrap();
        write("a/memory.max", "5000\n");
        write("a/b/memory.max", "max\n");
        write("a/b/c/memory.max", "7000\n");
        write("memory/x/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(group_limit("0::/a/b/c\n", &mount), Some(5000));
        assert_eq!(group_limit("0::/\n", &mount), None);
        assert_eq!(group_limit("3:cpu:/a\n4:memory:/x\n", &mount), None);
        write("memory/memory.limit_in_bytes", "800\n");
        assert_eq!(group_limit("3:cpu:/a\n4:memory,x:/x\n0::/a\n", &mount), Some(800));
        assert_eq!(group_limit("nonsense\n", &mount), None);
        fs::remove_dir_all(&mount).unwrap();
    }
}
