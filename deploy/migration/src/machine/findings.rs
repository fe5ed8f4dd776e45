//! Checks this machine before its migration from k3s or kubeadm to Caravel: whether its local
//! volumes can be moved by a rename, and which manifests and configuration files will stop having
//! an effect. It changes nothing.

use super::{containers, volumes};
use crate::cluster::selection::component_of_manifest;
use crate::installation::{CARAVEL_STORAGE, Distribution, Installation, names_in};
use crate::report::{Report, Section};
use std::path::Path;

const KUBELET_DROP_INS: &str = "agent/etc/kubelet.conf.d";
const CONTROL_PLANE: [&str; 4] = [
    "etcd.yaml",
    "kube-apiserver.yaml",
    "kube-controller-manager.yaml",
    "kube-scheduler.yaml",
];

pub async fn check(installation: &Installation, report: &mut Report) -> anyhow::Result<()> {
    if !Path::new("/run/systemd/system").is_dir() {
        report.add(
            Section::Blocker,
            "this machine",
            "The migration needs systemd.",
        );
    }
    check_images(installation, report).await;
    check_volumes(installation, report)?;
    check_static_pods(installation, report);
    check_k3s_files(installation, report);
    Ok(())
}

async fn check_images(installation: &Installation, report: &mut Report) {
    match containers::images(installation).await {
        Ok(images) => report.add(
            Section::CarriedOver,
            format!("{:>6} images", images.len()),
            "These are imported from containerd.",
        ),
        // The migration needs containerd to stop the containers. With k3s it can start containerd
        // itself, so an unresponsive containerd is a blocker only with kubeadm.
        Err(error) if installation.distribution == Distribution::Kubeadm => report.add(
            Section::Blocker,
            format!(
                "{}: {}",
                installation.runtime_socket(),
                caravel_client::describe(&error)
            ),
            "containerd must respond at this socket, so that its containers can be stopped.",
        ),
        Err(error) => report.add(
            Section::Warning,
            caravel_client::describe(&error),
            "containerd does not respond, so the images will be pulled.",
        ),
    }
}

fn check_volumes(installation: &Installation, report: &mut Report) -> anyhow::Result<()> {
    if let Some(storage) = &installation.storage {
        let (destination, mount_points) = (CARAVEL_STORAGE, volumes::mount_points()?);
        for name in volumes::names(storage) {
            let path = storage.join(&name);
            let (section, message) = if Path::new(destination).join(&name).exists() {
                (
                    Section::Blocker,
                    format!("These volumes are also in {destination}. Move one of each pair away."),
                )
            } else if volumes::is_renameable(&path, Path::new(destination), &mount_points) {
                (
                    Section::CarriedOver,
                    format!("These volumes are renamed into {destination}."),
                )
            } else {
                let message = format!(
                    "These volumes are on another mount than {destination}, and are never copied. Make that a symbolic link to a directory on their mount."
                );
                (Section::Blocker, message)
            };
            report.add(section, path.display(), message);
        }
    }
    Ok(())
}

fn check_static_pods(installation: &Installation, report: &mut Report) {
    let static_pods = installation.static_pods();
    for name in names_in(&static_pods) {
        if !name.starts_with('.') && !CONTROL_PLANE.contains(&name.as_str()) {
            let message =
                "These static pods stop. To keep one, copy it to /etc/caravel/static-pods.";
            report.add(
                Section::StoppedOrLost,
                static_pods.join(name).display(),
                message,
            );
        }
    }
}

fn check_k3s_files(installation: &Installation, report: &mut Report) {
    if installation.distribution == Distribution::K3s {
        for name in names_in(&installation.root.join(KUBELET_DROP_INS)) {
            // k3s writes these two from its defaults and flags.
            if name.ends_with(".conf")
                && !matches!(name.as_str(), "00-k3s-defaults.conf" | "10-cli-config.conf")
            {
                let path = installation.root.join(KUBELET_DROP_INS).join(name);
                let message = "These settings of the kubelet are not carried over. Copy each file elsewhere, and name it with `kubelet-arg: [config=FILE]`.";
                report.add(Section::Warning, path.display(), message);
            }
        }
        for name in ["config.toml.tmpl", "config-v3.toml.tmpl"] {
            let path = installation.root.join("agent/etc/containerd").join(name);
            if path.exists() {
                let message = "Caravel has no containerd, so this template has no effect.";
                report.add(Section::Warning, path.display(), message);
            }
        }
        let manifests = installation.root.join("server/manifests");
        for name in names_in(&manifests) {
            let addon = name.split('.').next().unwrap_or_default();
            // Warn only about the user's manifests, and not about those that k3s ships.
            if component_of_manifest(addon).is_none()
                && !matches!(
                    addon,
                    "gateway-api-crd" | "metrics-server" | "runtimes" | "traefik"
                )
            {
                let message = "The objects of these manifests move, but the files are no longer applied. Copy them to /var/lib/caravel/server/manifests.";
                report.add(Section::Warning, manifests.join(&name).display(), message);
            }
        }
    }
}
