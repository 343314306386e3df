//! The hardware and build of a measurement.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::thread;

use nix::sys::stat::{major, minor};
use redrive::internals::{free_container_memory, has_seccomp_filter, probe_uring};
use serde::{Deserialize, Serialize};

use crate::error::Outcome;

/// CPU features that the engine or a baseline uses.
const FLAGS: [&str; 10] =
    ["sse4_2", "pclmulqdq", "avx2", "avx512f", "avx512bw", "avx512vl", "vpclmulqdq", "crc32", "pmull", "sve"];

/// The environment of a measurement. Unknown values are empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// Model of the CPU.
    pub cpu: String,
    /// CPU features relevant to the benchmarks.
    pub cpu_flags: Vec<String>,
    /// Processors that this process may use.
    pub processors: usize,
    /// Memory, bytes.
    pub memory_bytes: u64,
    /// Name and release of the kernel.
    pub kernel: String,
    /// File system and device of the data directory.
    pub file_system: String,
    /// Whether that file system has a journal, if it is ext4. A sync is cheaper without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_ext4_journal: Option<bool>,
    /// `transparent_hugepage/enabled`.
    pub transparent_huge_pages: String,
    /// Average load before the run.
    pub load_before: String,
    /// Commit that this program was built from, with `+` if its sources differed from it.
    pub commit: String,
    /// Version of the compiler on the path.
    pub rustc: String,
    /// `release`, or `debug` with assertions.
    pub build: String,
}

impl Facts {
    pub(crate) fn short_commit(&self) -> String {
        if self.commit.is_empty() {
            return "unknown".to_owned();
        }
        format!("{:.7}{}", self.commit, if self.commit.ends_with('+') { "+" } else { "" })
    }

    /// Describes each restriction of this process that is typical of a container, and that can change a figure.
    pub(crate) fn limits(&self) -> Vec<String> {
        let machine_bytes = number_after("/proc/meminfo", "MemAvailable:").unwrap_or(0) * 1024;
        let limits = [
            (has_seccomp_filter(), "a seccomp filter"),
            (probe_uring(1).is_err(), "no io_uring"),
            (self.file_system.starts_with("overlay"), "data on overlayfs"),
            (free_container_memory().is_some_and(|bytes| bytes < machine_bytes), "a memory limit"),
        ];
        limits.into_iter().filter(|(applies, _)| *applies).map(|(_, name)| name.to_owned()).collect()
    }

    /// Describes this machine and the file system of `data`.
    pub fn here(data: &Path) -> Self {
        // Asking rustup takes longer than a small scenario.
        static RUSTC: LazyLock<String> = LazyLock::new(|| output_of("rustc", &["--version"]));

        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let field = |name: &str| -> String {
            let value =
                cpuinfo.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'));
            value.unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
        };
        // x86 lists its features under "flags", and Arm under "Features".
        let flags = [field("flags"), field("Features")].join(" ");

        let read = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        Self {
            cpu: field("model name"),
            cpu_flags: flags
                .split_whitespace()
                .filter(|flag| FLAGS.contains(flag))
                .map(str::to_owned)
                .collect(),
            processors: thread::available_parallelism().map_or(0, std::num::NonZero::get),
            memory_bytes: memory_bytes(),
            kernel: output_of("uname", &["-sr"]),
            file_system: file_system_of(data),
            has_ext4_journal: data
                .metadata()
                .ok()
                .and_then(|dir| has_ext4_journal(Path::new("/sys"), dir.dev())),
            transparent_huge_pages: read("/sys/kernel/mm/transparent_hugepage/enabled"),
            load_before: read("/proc/loadavg"),
            commit: env!("REDRIVE_BENCH_COMMIT").to_owned(),
            rustc: RUSTC.clone(),
            build: if cfg!(debug_assertions) { "debug" } else { "release" }.to_owned(),
        }
    }
}

/// Returns the type and the device of the file system that holds `dir`, such as `ext4 on /dev/sda1`.
fn file_system_of(dir: &Path) -> String {
    let table = output_of("df", &["--output=fstype,source", &dir.to_string_lossy()]);
    let line_after_heading = table.lines().nth(1).unwrap_or_default();
    line_after_heading.split_whitespace().collect::<Vec<_>>().join(" on ")
}

/// Whether the file system on `device` has a journal. Returns `None` unless `sysfs` lists it as ext4.
fn has_ext4_journal(sysfs: &Path, device: u64) -> Option<bool> {
    let link = fs::read_link(sysfs.join(format!("dev/block/{}:{}", major(device), minor(device)))).ok()?;
    let task = fs::read_to_string(sysfs.join("fs/ext4").join(link.file_name()?).join("journal_task")).ok()?;
    Some(task.trim() != "<none>")
}

/// Memory of the machine, bytes.
pub(crate) fn memory_bytes() -> u64 {
    meminfo("MemTotal:")
}

/// Memory that is free or reclaimable, bytes.
pub(crate) fn available_memory_bytes() -> u64 {
    meminfo("MemAvailable:").min(free_container_memory().unwrap_or(u64::MAX))
}

/// Free space of the file system that holds `dir`, bytes.
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    nix::sys::statvfs::statvfs(dir).map_or(0, |disk| disk.blocks_available() * disk.fragment_size())
}

/// The anonymous resident memory of this process: its heap and stacks, without mapped files.
pub(crate) fn anonymous_bytes() -> Outcome<f64> {
    let kib = number_after("/proc/self/status", "RssAnon:").ok_or("the kernel reports no RssAnon")?;
    Ok(kib as f64 * 1024.0)
}

/// The resident pages of the files that this process has mapped, in tmpfs or not.
pub(crate) fn mapped_bytes() -> Outcome<f64> {
    let kib =
        |field| number_after("/proc/self/status", field).ok_or("the kernel reports no RssFile or RssShmem");
    Ok((kib("RssFile:")? + kib("RssShmem:")?) as f64 * 1024.0)
}

/// The peak resident memory of this process.
pub(crate) fn resident_bytes_peak() -> u64 {
    number_after("/proc/self/status", "VmHWM:").unwrap_or(0) * 1024
}

/// The bytes that this process has dirtied in the page cache or written directly, if the kernel counts them.
pub(crate) fn storage_written_bytes() -> Option<f64> {
    number_after("/proc/self/io", "write_bytes:").map(|bytes| bytes as f64)
}

/// The bytes that this process has caused to be read from storage, if the kernel counts them.
pub(crate) fn storage_read_bytes() -> Option<f64> {
    number_after("/proc/self/io", "read_bytes:").map(|bytes| bytes as f64)
}

/// Like [`storage_read_bytes`], for another process.
pub(crate) fn storage_read_bytes_of(pid: impl std::fmt::Display) -> Option<f64> {
    number_after(&format!("/proc/{pid}/io"), "read_bytes:").map(|bytes| bytes as f64)
}

/// The number of threads in this process.
pub(crate) fn thread_count() -> Outcome<f64> {
    Ok(number_after("/proc/self/status", "Threads:").ok_or("the kernel reports no Threads")? as f64)
}

/// The bytes that this process has passed to write calls, if the kernel counts them.
pub(crate) fn written_bytes() -> Option<f64> {
    number_after("/proc/self/io", "wchar:").map(|bytes| bytes as f64)
}

/// Reads a field of `/proc/meminfo`, capped by the container's limit.
fn meminfo(field: &str) -> u64 {
    let bytes = number_after("/proc/meminfo", field).unwrap_or(0) * 1024;
    bytes.min(number_after("/sys/fs/cgroup/memory.max", "").unwrap_or(u64::MAX))
}

/// Returns the number that follows the first `label` in a file. With an empty label, that is the file's first word.
fn number_after(path: &str, label: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let (_, after_label) = text.split_once(label)?;
    after_label.split_whitespace().next()?.parse().ok()
}

/// Returns a command's trimmed output, which is empty if the command cannot run.
fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_include_the_cpu_memory_and_kernel() {
        let facts = Facts::here(Path::new("."));
        assert!(facts.processors > 0 && facts.memory_bytes > 1 << 28, "{facts:?}");
        assert!(facts.kernel.starts_with("Linux ") && facts.file_system.contains(" on "), "{facts:?}");
    }

    #[test]
    fn ext4_has_a_journal_if_sysfs_names_its_task() -> Outcome {
        let sysfs = tempfile::tempdir()?;
        let sysfs = sysfs.path();
        let device = nix::sys::stat::makedev(254, 1);
        fs::create_dir_all(sysfs.join("dev/block"))?;
        std::os::unix::fs::symlink("../../devices/vda/vda1", sysfs.join("dev/block/254:1"))?;
        assert_eq!(has_ext4_journal(sysfs, device), None, "another file system");

        fs::create_dir_all(sysfs.join("fs/ext4/vda1"))?;
        for (task, expected) in [("<none>\n", false), ("312\n", true)] {
            fs::write(sysfs.join("fs/ext4/vda1/journal_task"), task)?;
            assert_eq!(has_ext4_journal(sysfs, device), Some(expected));
        }
        Ok(())
    }
}
