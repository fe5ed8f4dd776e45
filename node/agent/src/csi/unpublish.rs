//! Unpublishes a pod's CSI volumes, and unstages those that no other pod uses. Never deletes a volume's data.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::Location;
use caravel_volumes::{KernelMounter, Mounter as _};
use k8s_openapi::api::core::v1::Pod;

use super::client::TIMEOUT;
use super::driver;
use super::{Use, attachment};
use crate::context::NodeContext;
use crate::plugins::socket::{Failure, call};
use crate::spawn::blocking;
use crate::status::events::Kind;

/// The pod's containers are gone. After an error, trying again is right.
pub(crate) async fn all(context: &NodeContext, pod: &Pod) -> Result<(), String> {
    let uid = pod.metadata.uid();
    let uses = context.csi.uses_of(uid);
    if uses.is_empty() {
        return Ok(());
    }
    // A subPath would keep its volume's device busy.
    let directory = context.config.pod_dir(uid).join("volume-subpaths");
    let unmounted = blocking(move || caravel_volumes::teardown(&directory, &mut KernelMounter));
    unmounted.await.map_err(|it| it.to_string())?;
    let each = uses.iter().map(|(target, used)| async move {
        let result = one(context, uid, target, used).await;
        result.map_err(|why| {
            let name = used.names.first().map_or("", String::as_str);
            let message = format!("UnmountVolume failed for volume {name:?} : {why}");
            (context.events).pod(pod, Kind::Warning, "FailedUnmount", message.clone());
            message
        })
    });
    let results = futures::future::join_all(each).await;
    if uses.values().any(|it| it.attached) {
        // If this fails, `node_info::keep` repairs it.
        let _ = attachment::report_in_use(context).await;
    }
    results.into_iter().collect()
}

async fn one(context: &NodeContext, uid: &str, target: &Path, known: &Use) -> Result<(), String> {
    let csi = &context.csi;
    let _turn = csi.volumes.lock(&known.unique_name()).await;
    let Some(mut used) = csi.uses_of(uid).remove(target) else {
        return Ok(());
    };
    // A full disk must not keep a pod from being deleted. If the record is stale, calls are repeated, which drivers allow.
    let record = async |used: &Use| drop(csi.record(uid, target, used).await);
    used.ready_in = None;
    record(&used).await;
    context.pods.report_volume(target, None);
    let location = |path: &Path| Location {
        volume_id: known.handle.clone(),
        path: path.display().to_string(),
    };
    if used.published {
        let mut client = driver::find(context, &used.driver).await?.client();
        call(TIMEOUT, location(target), |it| {
            client.node_unpublish_volume(it)
        })
        .await?;
    }
    remove(target.to_owned()).await?;
    // The pod's directory is deleted next, with whatever is in it.
    if tokio::fs::symlink_metadata(target).await.is_ok() {
        let target = target.display();
        return Err(format!(
            "{target} is not empty after unmounting: save its files and remove them"
        ));
    }
    used.published = false;
    record(&used).await;
    if let Some(path) = &used.staged
        && !hand_over(context, (uid, target), &used)
    {
        let mut client = driver::find(context, &used.driver).await?.client();
        let unstaged = call(TIMEOUT, location(path), |it| client.node_unstage_volume(it)).await;
        if unstaged.as_ref().is_err_and(Failure::is_final) {
            // Some drivers count each publish, also the one after a reboot, and refuse to unstage until as many have been undone.
            let _ = call(TIMEOUT, location(target), |it| {
                client.node_unpublish_volume(it)
            })
            .await;
        }
        unstaged?;
        remove(path.clone()).await?;
    }
    csi.uses.lock().retain(|owner, uses| {
        uses.retain(|path, _| owner != uid || path != target);
        !uses.is_empty()
    });
    if let Err(error) = csi.uses.save().await {
        tracing::warn!(error, "the release of a volume is not recorded");
    }
    Ok(())
}

/// Leaves the unstaging to the volume's other users, if it has any.
fn hand_over(context: &NodeContext, own: (&str, &Path), used: &Use) -> bool {
    let mut found = false;
    for (uid, uses) in context.csi.uses.lock().iter_mut() {
        for (target, other) in uses.iter_mut().filter(|it| it.1.is_same_volume(used)) {
            let fits = other.staged.is_none() || other.staged == used.staged;
            if fits && (uid.as_str(), target.as_path()) != own {
                other.staged.clone_from(&used.staged);
                found = true;
            }
        }
    }
    found
}

/// Removes an empty mount point, and its parent if that is the volume's own and empty.
pub(super) async fn remove(path: PathBuf) -> Result<(), String> {
    blocking(move || {
        let mounts = KernelMounter.below(&path).map_err(|it| it.to_string())?;
        if let Some(left) = mounts.first() {
            return Err(format!("the driver left {} mounted", left.display()));
        }
        if std::fs::remove_dir(&path).is_err_and(|it| it.kind() == ErrorKind::NotADirectory) {
            let _ = std::fs::remove_file(&path);
        }
        if let Some(parent) = path.parent().filter(|it| !it.ends_with("staging")) {
            let _ = std::fs::remove_dir(parent);
        }
        Ok(())
    })
    .await
}
