//! Finds the k3s or kubeadm installation on this machine, and knows where each keeps its files.

use crate::settings::{Settings, k3s, kubeadm};
use anyhow::{Context as _, Result, bail};
use caravel_auth::{authn, certificate};
use caravel_client::kubeconfig::Files;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

pub const K3S_STORAGE: &str = "/var/lib/rancher/k3s/storage";
/// The directory to which k3s's local volumes are moved. It is the same on all machines, because a
/// single server writes this path into all PersistentVolumes when it exports them.
pub const CARAVEL_STORAGE: &str = "/var/lib/caravel/node/volumes";
pub(crate) const UNITS: &str = "/etc/systemd/system";
pub(crate) const KUBELET: &str = "/var/lib/kubelet";
const KUBERNETES: &str = "/etc/kubernetes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Distribution {
    K3s,
    Kubeadm,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Installation {
    pub distribution: Distribution,
    pub is_server: bool,
    /// The name of the installation's systemd unit.
    pub unit: String,
    /// k3s's `data-dir`, or kubeadm's `/etc/kubernetes`.
    pub root: PathBuf,
    /// The directory with the program `k3s` and its scripts.
    pub programs: Option<PathBuf>,
    /// The directory of k3s's local volumes.
    pub storage: Option<PathBuf>,
    pub admin_kubeconfig: PathBuf,
}

/// Returns the installation, and its settings as keys of Caravel's configuration file.
pub fn detect() -> Result<(Installation, Settings)> {
    let mut units = names_in(Path::new(UNITS));
    units.retain(|name| name.starts_with("k3s") && name.ends_with(".service"));
    if units.len() > 1 {
        let enabled = names_in(&Path::new(UNITS).join("multi-user.target.wants"));
        units.retain(|name| enabled.contains(name));
    }
    match units.as_slice() {
        [unit] => of_k3s(unit),
        [] if Path::new(KUBERNETES).join("kubelet.conf").exists() => of_kubeadm(),
        [] => bail!(
            "this machine has neither a systemd unit of k3s in {UNITS} nor kubeadm's {KUBERNETES}/kubelet.conf"
        ),
        _ => bail!("several units of k3s are enabled: {}", units.join(", ")),
    }
}

fn of_k3s(unit: &str) -> Result<(Installation, Settings)> {
    let path = Path::new(UNITS).join(unit);
    let name = unit.trim_end_matches(".service");
    let mut texts = vec![read(&path)?];
    texts.extend(read_all(&path.with_extension("service.d"), &["conf"])?);
    let variables = [
        Path::new("/etc/default").join(name),
        Path::new("/etc/sysconfig").join(name),
        path.with_extension("service.env"),
    ];
    let variables = variables.map(|file| read(&file).unwrap_or_default());
    let service =
        k3s::Service::parse(&texts.join("\n"), &variables.join("\n")).with_context(|| {
            format!(
                "{} runs neither `k3s server` nor `k3s agent`",
                path.display()
            )
        })?;
    let config = service.config_file();
    let mut files = Vec::new();
    if config.exists() {
        files.push(read(&config)?);
    }
    let drop_ins = PathBuf::from(format!("{}.d", config.display()));
    files.extend(read_all(&drop_ins, &["yaml", "yml"])?);
    // The settings from the unit's flags and variables, merged with the configuration files.
    let merged = service
        .merge(&files)
        .with_context(|| format!("parse {}", config.display()))?;
    let path_of = |key: &str, default: &str| {
        let given = merged.get(key).and_then(|value| value.as_str());
        PathBuf::from(given.unwrap_or(default))
    };
    let root = path_of("data-dir", "/var/lib/rancher/k3s");
    let installation = Installation {
        distribution: Distribution::K3s,
        is_server: service.is_server,
        unit: unit.to_owned(),
        programs: service.program.parent().map(Path::to_owned),
        storage: Some(root.join("storage")),
        admin_kubeconfig: path_of("write-kubeconfig", "/etc/rancher/k3s/k3s.yaml"),
        root,
    };
    let registries = path_of("private-registry", "/etc/rancher/k3s/registries.yaml");
    let registries = registries.to_str().filter(|_| registries.exists());
    Ok((installation, service.settings(merged, registries)))
}

fn of_kubeadm() -> Result<(Installation, Settings)> {
    let root = PathBuf::from(KUBERNETES);
    let optional = |path: &Path| read(path).unwrap_or_default();
    let manifest = |name: &str| optional(&root.join(format!("manifests/{name}.yaml")));
    let flags = [
        "/var/lib/kubelet/kubeadm-flags.env",
        "/etc/default/kubelet",
        "/etc/sysconfig/kubelet",
    ];
    let files = kubeadm::Files {
        api_server: manifest("kube-apiserver"),
        controller_manager: manifest("kube-controller-manager"),
        scheduler: manifest("kube-scheduler"),
        serving_certificate: optional(&root.join("pki/apiserver.crt")),
        kubelet_config: read(&Path::new(KUBELET).join("config.yaml"))?,
        kubelet_variables: flags.map(|file| optional(Path::new(file))).join("\n"),
    };
    let installation = Installation {
        distribution: Distribution::Kubeadm,
        is_server: !files.api_server.is_empty(),
        unit: "kubelet.service".to_owned(),
        programs: None,
        storage: None,
        admin_kubeconfig: root.join("admin.conf"),
        root,
    };
    Ok((installation, kubeadm::settings(&files)?))
}

impl Installation {
    pub fn name(&self) -> &'static str {
        self.by_distribution("k3s", "kubeadm")
    }

    fn by_distribution<T>(&self, k3s: T, kubeadm: T) -> T {
        match self.distribution {
            Distribution::K3s => k3s,
            Distribution::Kubeadm => kubeadm,
        }
    }

    pub fn kubelet_kubeconfig(&self) -> PathBuf {
        self.root
            .join(self.by_distribution("agent/kubelet.kubeconfig", "kubelet.conf"))
    }

    /// The node's name and the server CA, from the kubelet's credentials.
    pub fn identity(&self) -> Result<(String, String)> {
        let path = self.kubelet_kubeconfig();
        let kubeconfig = Files::read(&path, None)?.without_plugins()?;
        let chain = certificate::parse_pem(kubeconfig.credential.certificate().unwrap_or_default());
        let user = chain
            .first()
            .and_then(|leaf| authn::certificate_user(leaf).ok());
        let name = user
            .as_ref()
            .and_then(|user| user.name.strip_prefix("system:node:"));
        let name = name.with_context(|| format!("{} has no node's certificate", path.display()))?;
        Ok((name.to_owned(), kubeconfig.ca))
    }

    /// The certificate and the key of the server CA, and the certificate of the client CA.
    pub(crate) fn ca_files(&self) -> [PathBuf; 3] {
        let names = self.by_distribution(
            [
                "server/tls/server-ca.crt",
                "server/tls/server-ca.key",
                "server/tls/client-ca.crt",
            ],
            ["pki/ca.crt", "pki/ca.key", "pki/ca.crt"],
        );
        names.map(|name| self.root.join(name))
    }

    pub(crate) fn runtime_socket(&self) -> &'static str {
        self.by_distribution(
            "/run/k3s/containerd/containerd.sock",
            "/run/containerd/containerd.sock",
        )
    }

    pub(crate) fn static_pods(&self) -> PathBuf {
        self.root
            .join(self.by_distribution("agent/pod-manifests", "manifests"))
    }

    /// The files and directories with the old cluster's state, which `caravel migrate finish`
    /// removes.
    pub fn state(&self) -> Vec<PathBuf> {
        let names: &[&str] = match self.distribution {
            Distribution::K3s => &["agent", "server", "data"],
            Distribution::Kubeadm => &[
                "manifests",
                "pki",
                "tmp",
                "kubelet.conf",
                "controller-manager.conf",
                "scheduler.conf",
                "/var/lib/etcd/member",
                "/var/lib/kubelet/config.yaml",
                "/var/lib/kubelet/kubeadm-flags.env",
                "/var/lib/kubelet/pki",
            ],
        };
        // `join` leaves an absolute path as it is.
        names.iter().map(|name| self.root.join(name)).collect()
    }
}

pub(crate) fn read(path: &Path) -> Result<String> {
    caravel_yaml::read_file(path).with_context(|| format!("read {}", path.display()))
}

/// The sorted names in a directory, which need not exist.
pub(crate) fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names =
        Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
    names.sort();
    names
}

fn read_all(directory: &Path, extensions: &[&str]) -> Result<Vec<String>> {
    let paths = names_in(directory)
        .into_iter()
        .map(|name| directory.join(name));
    paths
        .filter(|path| {
            extensions
                .iter()
                .any(|wanted| path.extension() == Some(OsStr::new(wanted)))
        })
        .map(|path| read(&path))
        .collect()
}
