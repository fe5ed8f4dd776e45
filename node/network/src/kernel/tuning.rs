//! Raises the sysctls whose defaults are too low for a node, as kube-proxy and the kubelet do.
//! `docs/reference/nodes.md` says which of these programs' settings Caravel adopts, and why.
//!
//! No value is ever lowered. Machine-wide settings are changed only if the node runs in the initial
//! Linux namespaces, and so never from a container or a test cluster.

use std::fs;
use std::io;
use std::path::Path;

/// Each setting of the network namespace, with its minimum.
const NAMESPACE_MINIMUMS: [(&str, u64); 3] = [
    // This enables conntrack's packet counters. The node resets a connection to an unreachable node
    // only if the counters show that no packets arrive (ADR 89).
    ("net/netfilter/nf_conntrack_acct", 1),
    // Without this, a packet outside the TCP window would skip NAT, and its receiver would reset
    // the connection.
    ("net/netfilter/nf_conntrack_tcp_be_liberal", 1),
    ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", 3600),
];

/// The targets of the symlinks in `/proc/self/ns` for the initial PID and user namespaces, whose
/// inode numbers are fixed.
const INITIAL_NAMESPACES: [(&str, &str); 2] =
    [("pid", "pid:[4026531836]"), ("user", "user:[4026531837]")];
/// This setting exists only in the initial network namespace.
const INITIAL_NETWORK_MARKER: &str = "net/core/netdev_max_backlog";

fn machine_minimums(cores: usize) -> [(&'static str, u64); 3] {
    let flows = (32_768 * cores as u64).clamp(131_072, 1_048_576);
    [
        ("net/netfilter/nf_conntrack_max", flows),
        ("net/netfilter/nf_conntrack_buckets", flows / 4),
        ("vm/overcommit_memory", 1),
    ]
}

/// Raises the settings, and logs those that cannot be written. Conntrack's settings exist only once
/// a rule has loaded its module.
pub fn raise_defaults() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    raise_all(Path::new("/proc"), cores);
}

fn raise_all(proc: &Path, cores: usize) {
    let mut settings = NAMESPACE_MINIMUMS.to_vec();
    if is_initial(proc) {
        settings.extend(machine_minimums(cores));
    }
    for (name, minimum) in settings {
        if let Err(error) = raise(&proc.join("sys").join(name), minimum) {
            tracing::warn!(%error, "cannot raise the sysctl {} to {minimum}", name.replace('/', "."));
        }
    }
}

fn is_initial(proc: &Path) -> bool {
    let is_initial_link = |(kind, link): &(&str, &str)| {
        fs::read_link(proc.join("self/ns").join(kind)).is_ok_and(|own| own == Path::new(link))
    };
    INITIAL_NAMESPACES.iter().all(is_initial_link)
        && proc.join("sys").join(INITIAL_NETWORK_MARKER).exists()
}

fn raise(path: &Path, minimum: u64) -> io::Result<()> {
    let text = fs::read_to_string(path)?;
    if text.trim().parse::<u64>().map_err(io::Error::other)? < minimum {
        fs::write(path, minimum.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_never_lowered_and_machine_wide_ones_need_the_initial_namespaces() {
        let names = [
            "net/netfilter/nf_conntrack_tcp_timeout_close_wait",
            "net/netfilter/nf_conntrack_max",
            "vm/overcommit_memory",
        ];
        // Columns: the kind of Linux namespace that is not the initial one ("" if all are), the
        // number of cores, and the values of `names` before and after.
        #[rustfmt::skip] // a table
        let cases = [
            ("", 1, [60, 8192, 0], [3600, 131_072, 1]),
            ("", 8, [60, 8192, 0], [3600, 262_144, 1]),
            ("", 64, [7200, 2_000_000, 2], [7200, 2_000_000, 2]),
            ("net", 1, [60, 8192, 0], [3600, 8192, 0]),
            ("pid", 1, [60, 8192, 0], [3600, 8192, 0]),
            ("user", 1, [60, 8192, 0], [3600, 8192, 0]),
        ];
        for (non_initial, cores, before, after) in cases {
            let proc = tempfile::tempdir().unwrap();
            let path = |name: &str| proc.path().join(name);
            for directory in ["self/ns", "sys/net/core", "sys/net/netfilter", "sys/vm"] {
                fs::create_dir_all(path(directory)).unwrap();
            }
            for (kind, link) in INITIAL_NAMESPACES {
                let link = if kind == non_initial { "other" } else { link };
                std::os::unix::fs::symlink(link, path("self/ns").join(kind)).unwrap();
            }
            if non_initial != "net" {
                fs::write(path("sys").join(INITIAL_NETWORK_MARKER), "1000").unwrap();
            }
            let files = names.map(|name| path("sys").join(name));
            for (file, value) in files.iter().zip(before) {
                fs::write(file, format!("{value}\n")).unwrap();
            }
            raise_all(proc.path(), cores);
            let read = |file| {
                fs::read_to_string(file)
                    .unwrap()
                    .trim()
                    .parse::<u64>()
                    .unwrap()
            };
            assert_eq!(files.map(read), after, "{non_initial} {cores}");
        }
    }
}
