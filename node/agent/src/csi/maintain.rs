//! Maintains a running pod's CSI volumes: expands them, republishes them for `requiresRepublish`, and reads their usage.

use std::path::Path;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Feature, Location, Stats, Unit};
use caravel_volumes::Objects;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::client::TIMEOUT;
use super::driver;
use super::publish::is_ready;
use super::{Use, expand, request, volume};
use crate::context::NodeContext;
use crate::plugins::socket::call;
use crate::sources::claims;
use crate::status::events::Kind;
use crate::status::pods::VolumeUsage;

/// A node may not watch claims, so it reads them this often.
const PERIOD: Duration = Duration::from_secs(15);
/// Every so many rounds, usage is read and volumes are republished.
const SLOW_EVERY: u32 = 4;
/// A round is skipped if the volume's lock is not free within this time.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// Returns once the pod has no such volume.
pub(crate) async fn keep(context: &NodeContext, pod: &Pod) {
    let uid = pod.metadata.uid();
    let each = context.csi.uses_of(uid).into_iter();
    let each = each.map(|(target, used)| async move {
        let mut size = None;
        for round in (0..SLOW_EVERY).cycle() {
            tokio::time::sleep(PERIOD).await;
            if !is_published(context, uid, &target) {
                return;
            }
            if let Err(error) = once(context, pod, (&target, &used), round == 0, &mut size).await {
                tracing::debug!(error, pod = pod.metadata.name, "CSI volume not maintained");
            }
        }
    });
    futures::future::join_all(each).await;
}

fn is_published(context: &NodeContext, uid: &str, target: &Path) -> bool {
    (context.csi.uses_of(uid).get(target)).is_some_and(|it| is_ready(context, it))
}

/// `size` is the claim's capacity in the round before.
async fn once(
    context: &NodeContext,
    pod: &Pod,
    (target, used): (&Path, &Use),
    is_slow_round: bool,
    size: &mut Option<Quantity>,
) -> Result<(), String> {
    let uid = pod.metadata.uid();
    let driver = driver::find(context, &used.driver).await?;
    let (features, mut client) = (driver.features().await?, driver.client());
    let mut settings = Default::default();
    if is_slow_round {
        if features.contains(&Feature::Stats) {
            let location = Location {
                volume_id: used.handle.clone(),
                path: target.display().to_string(),
            };
            let stats = call(PERIOD, location, |it| client.node_get_volume_stats(it)).await;
            let stats = stats.ok().filter(|_| is_published(context, uid, target));
            context.pods.report_volume(target, stats.map(usage));
        }
        settings = request::settings(context, &used.driver).await?;
    }
    let republishes = settings.requires_republish == Some(true);
    if !republishes && !features.contains(&Feature::Expand) {
        return Ok(());
    }
    let is_this = |name: &str| used.names.iter().any(|it| it == name);
    let mut alone = pod.clone();
    let volumes = alone.spec.iter_mut().filter_map(|it| it.volumes.as_mut());
    volumes.for_each(|all| all.retain(|it| is_this(&it.name)));
    let claims = claims::of_pod(&context.api, &alone).await;
    let objects = Objects {
        claims: claims.map_err(|it| it.to_string())?,
        ..Objects::default()
    };
    for volume in volume::of_pod(pod, &objects, is_this).map_err(|it| it.to_string())? {
        let name = used.unique_name();
        let turn = tokio::time::timeout(LOCK_WAIT, context.csi.volumes.lock(&name)).await;
        if turn.is_err() || !is_published(context, uid, target) {
            break;
        }
        if republishes {
            let published = async {
                let message = request::publish(context, pod, (&volume, used), &settings, &features);
                let message = message.await?;
                Ok::<_, String>(call(TIMEOUT, message, |it| client.node_publish_volume(it)).await?)
            };
            if let Err(why) = published.await {
                let name = &volume.name;
                let message = format!("MountVolume.SetUp failed for volume {name:?} : {why}");
                context
                    .events
                    .pod(pod, Kind::Warning, "FailedMount", message);
            }
        }
        expand::if_pending(context, pod, &volume, &driver, &features).await;
        let now = expand::capacity(&volume).cloned();
        if size.is_some() && *size != now && features.contains(&Feature::Expand) {
            expand::follow_other_node(context, pod, &volume, &driver, &features).await?;
        }
        *size = now;
    }
    Ok(())
}

fn usage(stats: Stats) -> VolumeUsage {
    [Unit::Bytes, Unit::Inodes].map(|unit| {
        let found = stats.usage.iter().find(|it| it.unit() == unit)?;
        Some([found.total, found.available, found.used].map(|it| it.max(0).unsigned_abs()))
    })
}
