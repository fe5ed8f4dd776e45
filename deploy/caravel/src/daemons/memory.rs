//! Keeps a server within its memory limit: the machine's memory, or a lower cgroup limit (ADR 47).
#![allow(unsafe_code)]

use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// The number of ticks between reads of the limit, which can change while the server runs, as with
/// `systemctl set-property`.
const TICKS_PER_LIMIT_READ: usize = 20;

/// Limits jemalloc to one arena for each core. The default of four leaves more pages partly used.
// SAFETY: jemalloc declares this weak symbol as a pointer to text that ends with a null byte.
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: &[u8; 16] = b"narenas_ratio:1\0";

/// Keeps reading the memory limit, and passes it to `caravel_host`, so that the server sizes its
/// buffer pools and caches by that limit. Also returns freed memory to the kernel: every 10 s, or
/// at every tick while more than a third of the limit is in use. Runs until the process exits.
pub fn follow_limit() {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let mut total = usize::MAX;
    loop {
        if let Some(bytes) = limit(&read).filter(|bytes| *bytes != total) {
            total = bytes;
            caravel_host::memory::set_total(total);
            tracing::info!(
                "pools and caches are sized for {} MiB of memory",
                total >> 20
            );
        }
        for _ in 0..TICKS_PER_LIMIT_READ {
            std::thread::sleep(TICK);
            let status = read(Path::new("/proc/self/status")).unwrap_or_default();
            if field_bytes(&status, "RssAnon:").is_some_and(|used| used > total / 3) {
                purge();
            }
        }
        purge();
    }
}

/// Returns freed pages to the kernel. Otherwise each of jemalloc's arenas keeps them for 10 s, and
/// for longer if the arena is idle.
fn purge() {
    // 4096 is MALLCTL_ARENAS_ALL.
    let name = c"arena.4096.purge";
    // SAFETY: the name ends with a null byte, and this control neither reads nor writes a value.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

/// The value, in bytes, of a line such as `MemTotal: 1024 kB`.
fn field_bytes(text: &str, name: &str) -> Option<usize> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.split_whitespace().next()?.parse::<usize>().ok()? << 10)
}

/// The lowest of the machine's memory and the memory limits of this process's cgroups, in bytes.
fn limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<usize> {
    let mut lowest = field_bytes(&read(Path::new("/proc/meminfo"))?, "MemTotal:")?;
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // Each line is `ID:CONTROLLERS:/PATH`.
    for line in cgroups.lines() {
        let Some((_id, rest)) = line.split_once(':') else {
            continue;
        };
        let Some((controllers, own)) = rest.split_once(":/") else {
            continue;
        };
        // The line for cgroup v2 names no controllers.
        let (root, files): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        // Any ancestor may set a limit. That includes the root, which in a container is the
        // container's own cgroup.
        for cgroup in Path::new(own).ancestors() {
            let directory = Path::new(root).join(cgroup);
            let limits = files
                .iter()
                .filter_map(|file| read(&directory.join(file))?.trim().parse().ok());
            lowest = limits.fold(lowest, usize::min);
        }
    }
    Some(lowest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_at_most_one_arena_for_each_core() {
        let (mut arenas, mut size) = (0u32, size_of::<u32>());
        let (name, value) = (c"opt.narenas".as_ptr(), (&raw mut arenas).cast());
        // SAFETY: this control writes one unsigned integer.
        unsafe { tikv_jemalloc_sys::mallctl(name, value, &raw mut size, null_mut(), 0) };
        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap();
        let cores = cpuinfo.lines().filter(|line| line.starts_with("processor"));
        assert!((1..=cores.count()).contains(&(arenas as usize)), "{arenas}");
    }

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_cgroups_applies() {
        // The columns are the text of /proc/self/cgroup, a file below /sys/fs/cgroup, that file's
        // content, and the expected limit. The machine has 4096 bytes.
        #[rustfmt::skip]
        let cases = [
            ("0::/a/b", "a/b/memory.max", "max\n", 4096),
            ("0::/a/b", "a/b/memory.max", "1000\n", 1000),
            ("0::/a/b", "a/memory.high", "1000\n", 1000),
            ("0::/a/b", "a/c/memory.max", "1000\n", 4096),
            ("0::/", "memory.max", "1000\n", 1000),
            ("4:memory:/a\n0::/", "memory/a/memory.limit_in_bytes", "9223372036854771712\n", 4096),
            ("4:memory:/docker/x\n1:cpu:/", "memory/memory.limit_in_bytes", "1000\n", 1000),
            ("", "memory.max", "1000\n", 4096),
        ];
        for (cgroups, file, content, expected) in cases {
            let read = |path: &Path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:   4 kB\nMemFree: 1 kB".to_owned()),
                "/proc/self/cgroup" => Some(cgroups.to_owned()),
                _ => (path == Path::new("/sys/fs/cgroup").join(file)).then(|| content.to_owned()),
            };
            assert_eq!(limit(&read), Some(expected), "{cgroups} {file}");
        }
    }
}
