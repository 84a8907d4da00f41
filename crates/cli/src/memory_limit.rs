//! The memory that a node may use, also in a container or in a service with a limit.

use std::{fs, path::Path};

const MIB: u64 = 1 << 20;

/// Returns the memory of the machine, or the limit of the control group if that is lower.
pub(crate) fn usable_bytes() -> Option<u64> {
    let total = fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|it| total_of(&it));
    total.into_iter().chain(group_limit()).min()
}

fn total_of(meminfo: &str) -> Option<u64> {
    let total = meminfo
        .lines()
        .find_map(|it| it.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

fn group_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    limit_of(&groups, Path::new("/sys/fs/cgroup"))
}

/// Returns `None` if no control group limits the memory of this process.
pub(crate) fn default_memory_bytes() -> Option<usize> {
    let limit = group_limit()?;
    let bytes = share_of(limit);
    tracing::info!(
        limit,
        memory = bytes,
        "--memory follows the limit of the control group"
    );
    usize::try_from(bytes).ok()
}

/// A node can take several times `--memory`. A large limit serves better as page cache.
fn share_of(limit: u64) -> u64 {
    (limit / 8)
        .clamp(32 * MIB, 4096 * MIB)
        .max((limit / 4).min(512 * MIB))
}

/// Returns the lowest limit of the groups of a process and of their ancestors, in both versions of
/// control groups. A container can see its group as the root, and under its full name in `groups`.
fn limit_of(groups: &str, mount: &Path) -> Option<u64> {
    /// Version 1 shows a number near 2⁶³ for a group without a limit.
    const UNLIMITED: u64 = 1 << 60;
    let limits = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        // Above `memory.high`, the kernel slows the process down to a halt.
        let (root, files): (_, &[&str]) = match controllers {
            "" => (mount.to_owned(), &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|it| it == "memory") => {
                (mount.join("memory"), &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let directories = Path::new(group).ancestors().map(|it| root.join(it));
        let paths = directories.flat_map(|it| files.iter().map(move |file| it.join(file)));
        let texts = paths.filter_map(|it| fs::read_to_string(it).ok());
        texts.filter_map(|it| it.trim().parse::<u64>().ok()).min()
    });
    limits.filter(|it| *it < UNLIMITED).min()
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "the files of the kernel are not simulated"
)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/memory.max", "2000\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "3000\n"),
            ("a/soft/memory.high", "1500\n"),
            ("free/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/old/memory.limit_in_bytes", "1000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (groups, limit) in [
            ("0::/a/b/c\n", Some(2000)),
            ("0::/a/soft\n", Some(1500)),
            ("0::/free\n", None),
            ("0::/\n", None),
            ("5:cpu:/a\n4:memory:/old/hidden\n0::/\n", Some(1000)),
            ("4:memory:/\n", None),
            ("", None),
        ] {
            assert_eq!(limit_of(groups, mount.path()), limit, "{groups}");
        }
    }

    #[test]
    fn the_memory_of_the_machine_is_in_kib() {
        assert_eq!(
            total_of("MemTotal:    2048 kB\nMemFree:    1 kB\n"),
            Some(2 * MIB)
        );
        assert_eq!(total_of("MemFree:    1 kB\n"), None);
    }

    #[test]
    fn the_default_grows_more_slowly_than_the_limit() {
        for (limit, memory) in [
            (64, 32),
            (512, 128),
            (2048, 512),
            (4096, 512),
            (16_384, 2048),
            (1 << 20, 4096),
        ] {
            assert_eq!(share_of(limit * MIB), memory * MIB);
        }
    }
}
