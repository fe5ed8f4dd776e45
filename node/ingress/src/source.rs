//! Follows Ingresses, their class, Services, EndpointSlices and certificates, and publishes the `State` that they make.

use std::sync::Arc;
use std::time::Duration;

use caravel_client::Api;
use caravel_ingress_rules::{Table, is_built_in, is_ours};
use futures::StreamExt as _;
use futures::stream::{BoxStream, select_all};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use tokio::time::{Instant, sleep_until};

use crate::certificates;
use crate::state::{self, Current, State};

/// Changes within this time make one state.
const GATHER: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Classes,
    Ingresses,
    Services,
    Slices,
}

/// Which source has changed, and whether it has now been listed in full.
type Changes = BoxStream<'static, (Source, bool)>;

fn reflect<K>(api: Api<K>, source: Source) -> (Store<K>, Changes)
where
    K: kube::Resource<DynamicType = ()>
        + k8s_openapi::Resource
        + caravel_codec::Codec
        + Clone
        + Send
        + Sync
        + 'static,
{
    let (store, writer) = reflector::store();
    let events = api
        .watcher(watcher::Config::default())
        .default_backoff()
        .reflect(writer);
    let changes = events.filter_map(move |event| {
        let event =
            event.inspect_err(|error| tracing::warn!(kind = K::KIND, %error, "cannot watch"));
        std::future::ready(
            event
                .ok()
                .map(|event| (source, matches!(event, watcher::Event::InitDone))),
        )
    });
    (store, changes.boxed())
}

/// Never returns.
pub(crate) async fn follow(client: kube::Client, current: Current) {
    let (classes, of_classes) = reflect::<IngressClass>(Api::all(client.clone()), Source::Classes);
    let (ingresses, of_ingresses) = reflect::<Ingress>(Api::all(client.clone()), Source::Ingresses);
    let (services, of_services) = reflect::<Service>(Api::all(client.clone()), Source::Services);
    let (slices, of_slices) = reflect::<EndpointSlice>(Api::all(client.clone()), Source::Slices);
    let mut changes = select_all([of_classes, of_ingresses, of_services, of_slices]);
    let (loaded, mut certificates) = tokio::sync::watch::channel(None);
    let mut feed = Box::pin(certificates::follow(&client, &loaded));
    let (mut listed, mut table, mut due) = ([false; 4], None::<Arc<Table>>, None);
    let mut counters = Arc::<crate::traffic::Counters>::default();
    loop {
        tokio::select! {
            Some((source, is_listed)) = changes.next() => {
                listed[source as usize] |= is_listed;
                table.take_if(|_| source == Source::Ingresses);
            }
            () = &mut feed => {}
            _ = certificates.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() && listed == [true; 4] => {
                due = None;
                let all = ingresses.state();
                let is_needed = classes.state().iter().any(|it| is_built_in(it)) && all.iter().any(|it| is_ours(it));
                let table = table.get_or_insert_with(|| {
                    let table = Table::build(all.iter().map(AsRef::as_ref));
                    counters = counters.carried_to(&table).into();
                    table.into()
                });
                let certificates = certificates.borrow().clone();
                // A process that replaces another must not take its connections before it has the certificates.
                if certificates.is_some() || !is_needed {
                    current.send_replace(Some(Arc::new(State {
                        upstreams: state::upstreams(table, &services.state(), &slices.state()),
                        table: table.clone(),
                        counters: counters.clone(),
                        certificates: certificates.unwrap_or_default(),
                        is_needed,
                    })));
                }
                continue;
            }
        }
        due.get_or_insert_with(|| Instant::now() + GATHER);
    }
}
