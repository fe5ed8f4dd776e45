//! The paths of a lab's files, and the names of its network links, nftables tables and cgroups. All
//! are derived from the lab's directory. A *lab* is a test cluster on one machine. Each of its
//! *hosts* is a set of Linux namespaces that simulates a server, a node or a router.

use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};

pub const DEFAULT_DIR: &str = "/var/lib/caravel-lab/default";
/// The directories that are private to each host: the path on the host, and the name of the backing
/// directory below [`Layout::host`].
pub const PRIVATE_DIRECTORIES: &[(&str, &str)] = &[
    ("/etc/caravel", "etc"),
    ("/var/lib/caravel", "lib"),
    ("/var/lib/kubelet", "kubelet"),
    ("/var/log/pods", "pods"),
    ("/var/log/containers", "containers"),
    ("/etc/cni/net.d", "cni-conf"),
    ("/opt/cni/bin", "cni-bin"),
    ("/var/lib/cni", "cni-state"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    dir: PathBuf,
    id: String,
}

impl Layout {
    /// `dir` need not exist. It is made absolute, so that it names the same lab from any working
    /// directory.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let dir = std::path::absolute(dir)?;
        let dir = dir.canonicalize().unwrap_or(dir);
        let host_paths = PRIVATE_DIRECTORIES.iter().map(|(host_path, _)| *host_path);
        for host_path in host_paths.chain(["/run"]) {
            anyhow::ensure!(
                !dir.starts_with(host_path),
                "a lab cannot be inside {host_path}: every host has its own; choose another --dir"
            );
        }
        let id = hex::encode(&Sha256::digest(dir.as_os_str().as_encoded_bytes())[..3]);
        Ok(Self { dir, id })
    }

    /// Returns the lab's ID: six hex digits of the hash of its directory.
    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The file that lists the lab's hosts.
    pub fn record(&self) -> PathBuf {
        self.dir.join("lab.json")
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig.yaml")
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.join("logs").join(format!("{name}.log"))
    }

    /// The directory of the *pins*: the bind mounts that keep the hosts' namespaces alive.
    pub fn pins(&self) -> PathBuf {
        self.dir.join("ns")
    }

    pub fn namespace_file(&self, host: &str, namespace: &str) -> PathBuf {
        self.pins().join(format!("{host}.{namespace}"))
    }

    pub fn host(&self, host: &str) -> PathBuf {
        self.dir.join("hosts").join(host)
    }

    /// Translates the path `on_host`, which must be in one of the [`PRIVATE_DIRECTORIES`], to
    /// its path outside the host.
    pub fn host_file(&self, host: &str, on_host: &str) -> Option<PathBuf> {
        PRIVATE_DIRECTORIES.iter().find_map(|(host_path, dir)| {
            Path::new(on_host)
                .strip_prefix(host_path)
                .ok()
                .map(|rest| self.host(host).join(dir).join(rest))
        })
    }

    /// The file with the host's boot ID. The file exists only after the host has rebooted. Until
    /// then, the host has the real machine's boot ID.
    pub fn boot_id(&self, host: &str) -> PathBuf {
        self.host(host).join("boot_id")
    }

    /// The file that exists while the host is powered off.
    pub fn off_marker(&self, host: &str) -> PathBuf {
        self.host(host).join("off")
    }

    /// The host's own binary. It exists only after `caravel upgrade apply`. Until then, the host
    /// runs the same binary as the `caravel lab` command that starts it.
    pub fn host_program(&self, host: &str) -> PathBuf {
        self.host(host).join("bin").join("caravel")
    }

    pub fn bin(&self) -> PathBuf {
        self.dir.join("bin")
    }

    pub fn pid_file(&self, name: &str) -> PathBuf {
        self.dir.join("pids").join(name)
    }

    /// The name of the first bridge, and the prefix of the lab's other links. A link's name has at
    /// most 15 bytes.
    pub fn bridge(&self) -> String {
        format!("cvl{}", self.id)
    }

    /// The bridge of a segment (a simulated /24 network). `index` counts from 0.
    pub fn segment(&self, index: usize) -> String {
        match index {
            0 => self.bridge(),
            _ => format!("cvl{}-s{index}", self.id),
        }
    }

    /// The name of a bridge that is always down. A link that is attached to it loses all its
    /// frames.
    pub fn dead_end(&self) -> String {
        format!("cvl{}-off", self.id)
    }

    pub fn veth(&self, index: usize) -> String {
        format!("cvl{}-{index}", self.id)
    }

    pub fn table(&self) -> String {
        format!("caravel_lab_{}", self.id)
    }

    /// Path of the lab's cgroup below each hierarchy's root.
    pub fn cgroup(&self) -> String {
        format!("/caravel-lab-{}", self.id)
    }

    pub fn host_cgroup(&self, host: &str) -> String {
        format!("{}/{host}", self.cgroup())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_depend_only_on_the_directory_and_fit_the_kernels_length_limit() {
        let lab = Layout::new(Path::new("/nowhere/lab")).unwrap();
        assert_eq!(lab, Layout::new(Path::new("/nowhere/lab")).unwrap());
        assert_ne!(
            lab.id(),
            Layout::new(Path::new("/nowhere/other")).unwrap().id()
        );
        assert!(lab.veth(99).len() <= 15);
        assert_eq!(
            lab.host_file("n", "/etc/caravel/config.yaml").unwrap(),
            Path::new("/nowhere/lab/hosts/n/etc/config.yaml")
        );
        assert!(Layout::new(Path::new("/run/lab")).is_err());
    }
}
