//! The locations of a pod's files on the node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::core::v1::Pod;

use crate::config::NodeConfig;

#[derive(Clone)]
pub(crate) struct PodPaths {
    data_dir: Arc<Path>,
    kubelet_dir: Arc<Path>,
    pod_logs: Arc<Path>,
}

impl PodPaths {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            data_dir: config.data_dir.as_path().into(),
            kubelet_dir: config.kubelet_dir.as_path().into(),
            pod_logs: config.pod_logs.as_path().into(),
        }
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn kubelet_dir(&self) -> &Path {
        &self.kubelet_dir
    }

    pub fn pod_logs(&self) -> &Path {
        &self.pod_logs
    }

    pub fn seccomp_root(&self) -> PathBuf {
        self.kubelet_dir.join("seccomp")
    }

    /// Returns the directory of the pod's volumes and files.
    pub fn directory(&self, pod: &Pod) -> PathBuf {
        self.directory_of(pod.metadata.uid.as_deref().unwrap_or("unknown"))
    }

    pub fn directory_of(&self, uid: &str) -> PathBuf {
        self.kubelet_dir.join("pods").join(uid)
    }

    pub fn log_directory(&self, pod: &Pod) -> PathBuf {
        let meta = &pod.metadata;
        let name = caravel_logs::log_directory(meta.namespace(), meta.name(), meta.uid());
        self.pod_logs.join(name)
    }

    pub fn log_path(&self, pod: &Pod, container: &str, restart_count: u32) -> PathBuf {
        self.log_directory(pod)
            .join(container)
            .join(format!("{restart_count}.log"))
    }

    /// The directory of the symlinks to container logs, normally `/var/log/containers`.
    pub fn log_links(&self) -> PathBuf {
        self.pod_logs.with_file_name("containers")
    }

    /// The termination message file of the container's run with this restart count.
    pub fn message_path(&self, pod: &Pod, container: &str, restart_count: u32) -> PathBuf {
        self.directory(pod)
            .join("containers")
            .join(container)
            .join(format!("termination-{restart_count}"))
    }
}
