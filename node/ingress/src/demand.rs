//! Whether a node has to run the proxy: the built-in class exists, and an Ingress names it.

use std::collections::HashSet;

use caravel_client::Api;
use caravel_ingress_rules::{is_built_in, is_ours};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};

/// Yields the answer after each change. It keeps only UIDs, since the daemon runs it also where nothing is served.
pub fn demand(client: &kube::Client) -> impl Stream<Item = bool> + use<> {
    let classes = Api::all(client.clone()).watcher(watcher::Config::default());
    let paged = watcher::Config::default().page_size(crate::changes::PAGE_SIZE);
    let ingresses = Api::all(client.clone()).watcher(paged);
    let classes = any(classes, is_built_in).map(|found| (0, found));
    let ingresses = any(ingresses, is_ours).map(|found| (1, found));
    let mut both = [false; 2];
    stream::select(classes, ingresses).map(move |(index, found)| {
        both[index] = found;
        both == [true; 2]
    })
}

fn any<K: kube::Resource>(
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    wanted: fn(&K) -> bool,
) -> impl Stream<Item = bool> {
    let mut found = HashSet::new();
    events.default_backoff().map(move |event| {
        match event {
            Ok(Event::Init) => found.clear(),
            Ok(Event::Apply(it) | Event::InitApply(it)) if wanted(&it) => {
                _ = found.insert(it.meta().uid.clone())
            }
            Ok(Event::Apply(it) | Event::Delete(it)) => _ = found.remove(&it.meta().uid),
            Ok(Event::InitApply(_) | Event::InitDone) => {}
            Err(error) => tracing::debug!(%error, "cannot watch Ingresses or their classes"),
        }
        !found.is_empty()
    })
}
