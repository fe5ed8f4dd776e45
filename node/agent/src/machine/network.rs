//! Keeps the machine's network at what the cluster says: `links` the pod range and routes, `rules` Services and host ports,
//! `policies` NetworkPolicies, `announcements` the addresses of load balancers, `readiness` the host's firewall, `cni` the CNI plugins.
//!
//! Watches Services, EndpointSlices and Nodes once for everybody.

pub(crate) mod announcements;
mod busy_ports;
pub(crate) mod changes;
pub(crate) mod cni;
pub(crate) mod datapath;
pub(crate) mod encryption;
pub(crate) mod facts;
mod guard;
mod host_routes;
mod kernel;
pub(crate) mod links;
mod plugin_host;
pub(crate) mod policies;
pub(crate) mod readiness;
pub(crate) mod rules;
pub(crate) mod standalone;
pub(crate) mod uplink;
mod warnings;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{self, Lookup, Store, store::Writer};
use kube::runtime::watcher;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::sources::api::Api;
use changes::Changes;

const AGAIN: Duration = Duration::from_millis(500);

/// Fills a store until the daemon ends; a broken watch is begun again, on another server if need be.
pub(crate) async fn follow<K>(
    api: Api,
    mut writer: Writer<K>,
    changes: Arc<Changes>,
    changed: Vec<Arc<Notify>>,
    known: Option<watch::Sender<bool>>,
    shutdown: CancellationToken,
) where
    K: k8s_openapi::Resource + caravel_codec::Codec + Lookup + Clone + Send + Sync + 'static,
    <K as Lookup>::DynamicType: Eq + std::hash::Hash + Clone + Default,
{
    loop {
        let mut events =
            caravel_client::Api::<K>::all(api.client()).watcher(watcher::Config::default());
        loop {
            let event = tokio::select! {
                () = shutdown.cancelled() => return,
                event = events.next() => event,
            };
            match event {
                Some(Ok(event)) => {
                    let done = matches!(event, watcher::Event::InitDone);
                    let quiet =
                        matches!(event, watcher::Event::Init | watcher::Event::InitApply(_));
                    if done {
                        // This frees the objects of the previous list.
                        caravel_host::blocking(|| writer.apply_watcher_event(&event));
                    } else {
                        writer.apply_watcher_event(&event);
                    }
                    changes.record(&event);
                    if done && let Some(known) = &known {
                        known.send_replace(true);
                    }
                    if !quiet {
                        changed.iter().for_each(|one| one.notify_one());
                    }
                }
                Some(Err(error)) => {
                    tracing::warn!(%error, "watch interrupted");
                    if !api.resumes(&error).await {
                        break;
                    }
                    tokio::time::sleep(AGAIN).await;
                }
                None => break,
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(AGAIN) => {}
        }
    }
}

pub(crate) fn store<K>() -> (Store<K>, Writer<K>)
where
    K: Lookup + Clone + 'static,
    K::DynamicType: Eq + std::hash::Hash + Clone + Default,
{
    reflector::store()
}

/// The API servers, by the EndpointSlice of `default/kubernetes`.
fn api_endpoints(slices: &Store<EndpointSlice>) -> Vec<SocketAddr> {
    let slice = slices.get(&reflector::ObjectRef::new("kubernetes").within("default"));
    let ports = slice.iter().flat_map(|it| &it.ports).flatten();
    let endpoints = || slice.iter().flat_map(|it| &it.endpoints).flatten();
    let ips = || {
        endpoints()
            .flat_map(|it| &it.addresses)
            .filter_map(|it| it.parse().ok())
    };
    let ports = ports.filter_map(|it| u16::try_from(it.port?).ok());
    ports
        .flat_map(|port| ips().map(move |ip| SocketAddr::new(ip, port)))
        .collect()
}
