//! Disables the systemd service and the scripts of k3s or kubeadm during a migration to Caravel. A
//! revert enables them again, and `caravel migrate finish` removes them.
//!
//! An `Installation` describes the old distribution on this machine. `unit` is its systemd unit,
//! `root` its data directory, `storage` the directory of its local volumes, and `programs` the
//! directory with the program `k3s` and its scripts.

use super::{program, volumes};
use crate::installation::{CARAVEL_STORAGE, Installation, UNITS, names_in, read};
use anyhow::{Context as _, Result, bail};
use caravel_host::files;
use std::fs;
use std::path::{Path, PathBuf};

/// The line that is inserted into k3s's uninstall and killall scripts to disable them. These
/// scripts would empty `/var/lib/kubelet`, where Caravel mounts the volumes of its pods.
const GUARD: &str = "echo 'This machine has moved to Caravel, and this script would delete its data. Use caravel migrate finish or revert.' >&2; exit 1\n";

/// The path of the systemd drop-in that keeps the unit from starting, even if a package or an
/// installer enables it again. `systemctl mask` does not work for a unit whose file is in `/etc`.
fn drop_in(installation: &Installation) -> PathBuf {
    Path::new(UNITS).join(format!("{}.d/caravel-migration.conf", installation.unit))
}

fn scripts(installation: &Installation) -> Vec<PathBuf> {
    let Some(directory) = &installation.programs else {
        return Vec::new();
    };
    let mut names = names_in(directory);
    names.retain(|name| {
        name.starts_with("k3s")
            && (name.ends_with("-uninstall.sh") || name.ends_with("-killall.sh"))
    });
    names.iter().map(|name| directory.join(name)).collect()
}

fn with_guard(script: &str, is_guarded: bool) -> String {
    let script = script.replace(GUARD, "");
    match script.split_once('\n') {
        Some((interpreter, rest)) if is_guarded => format!("{interpreter}\n{GUARD}{rest}"),
        _ => script,
    }
}

fn guard_scripts(installation: &Installation, is_guarded: bool) -> Result<()> {
    for path in scripts(installation) {
        files::replace(&path, with_guard(&read(&path)?, is_guarded), 0o755)
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

async fn systemctl(installation: &Installation, args: &[&str]) -> Result<()> {
    let args = [&["systemctl"][..], args].concat();
    program::run(installation, &args, "").await.map(drop)
}

/// Stops the service, and prevents it from starting again. Its containers keep running.
pub async fn disable(installation: &Installation) -> Result<()> {
    guard_scripts(installation, true)?;
    let path = drop_in(installation);
    // The condition requires that the drop-in itself does not exist, so it always fails.
    let text = format!(
        "# `caravel migrate revert` removes this file.\n[Unit]\nConditionPathExists=!{}\n",
        path.display()
    );
    let directory = path.with_file_name("");
    fs::create_dir_all(directory)
        .and_then(|()| files::replace(&path, text, 0o644))
        .with_context(|| format!("write {}", path.display()))?;
    systemctl(installation, &["daemon-reload"]).await?;
    systemctl(installation, &["disable", "--now", &installation.unit]).await
}

pub async fn enable(installation: &Installation) -> Result<()> {
    guard_scripts(installation, false)?;
    remove_path(&drop_in(installation))?;
    systemctl(installation, &["daemon-reload"]).await?;
    // Do not wait for the service to start. k3s reports that it is ready only once it has a quorum
    // or reaches a server, and the other machines may not have been reverted yet.
    systemctl(
        installation,
        &["enable", "--now", "--no-block", &installation.unit],
    )
    .await
}

/// The existing paths that `caravel migrate finish` removes. Kubeconfigs, configuration files and
/// packages stay.
pub fn leftovers(installation: &Installation) -> Vec<PathBuf> {
    let mut paths = installation.state();
    paths.push(volumes::OLD_PODS.into());
    if let Some(directory) = &installation.programs {
        let links = ["kubectl", "crictl", "ctr"].map(|name| directory.join(name));
        paths.extend(
            links
                .into_iter()
                .filter(|link| fs::read_link(link).is_ok_and(|target| target.ends_with("k3s"))),
        );
        paths.extend(scripts(installation));
        let unit = Path::new(UNITS).join(&installation.unit);
        paths.extend([
            directory.join("k3s"),
            "/run/k3s".into(),
            unit.with_extension("service.env"),
            unit,
        ]);
    }
    paths.push(drop_in(installation));
    paths.retain(|path| path.symlink_metadata().is_ok());
    paths
}

/// Fails if Caravel still needs one of `paths`. `config` is the text of Caravel's configuration
/// file.
pub fn ensure_unused(paths: &[PathBuf], config: &str) -> Result<()> {
    let mount_points = volumes::mount_points()?;
    let caravel_volumes = Path::new(CARAVEL_STORAGE)
        .canonicalize()
        .unwrap_or_default();
    for path in paths {
        let name = path.display();
        if config.contains(&name.to_string()) {
            bail!("Caravel's configuration names a file in {name}: move that file elsewhere first");
        }
        if caravel_volumes.starts_with(path) {
            bail!("Caravel's volumes are in {name}: move them elsewhere first");
        }
        if let Some(point) = mount_points.iter().find(|point| point.starts_with(path)) {
            bail!("{} is a mount point: unmount it first", point.display());
        }
    }
    Ok(())
}

pub async fn remove(installation: &Installation, paths: &[PathBuf]) -> Result<()> {
    paths.iter().try_for_each(|path| remove_path(path))?;
    // These directories are removed only if they are empty.
    for directory in installation.storage.iter().chain([&installation.root]) {
        _ = fs::remove_dir(directory);
    }
    systemctl(installation, &["daemon-reload"]).await
}

fn remove_path(path: &Path) -> Result<()> {
    caravel_tree::remove(path).with_context(|| format!("remove {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guarded_script_fails_before_its_first_command() {
        let script = "#!/bin/sh\necho ran\n";
        let guarded = with_guard(script, true);
        assert_eq!(with_guard(&guarded, true), guarded);
        assert_eq!(with_guard(&guarded, false), script);
        let output = std::process::Command::new("sh")
            .args(["-c", &guarded])
            .output()
            .unwrap();
        assert_eq!((output.status.code(), output.stdout), (Some(1), Vec::new()));
    }

    #[test]
    fn a_directory_that_the_configuration_names_is_in_use() {
        let paths = [PathBuf::from("/nonexistent/k3s/server")];
        assert!(ensure_unused(&paths, "tls-san: a").is_ok());
        assert!(
            ensure_unused(
                &paths,
                "audit-policy-file: /nonexistent/k3s/server/audit.yaml"
            )
            .is_err()
        );
    }
}
