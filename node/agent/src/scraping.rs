//! Reads the metrics pages of this node's pods, every 15 seconds, for the server that leads.
//!
//! One loop with few pages at a time, each bounded in bytes, series and seconds: a pod that answers slowly or badly costs
//! the others nothing. Only while a server asks: where a Prometheus is the source of the cluster's metrics, nobody does.
//! What goes wrong is told as an event of the pod. `caravel_scrape` says which pods are asked, and keeps what they tell.

mod cpu;
mod ingress;
mod page;
mod reports;
mod schedule;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_ingress_rules::traffic::Traffic;
use caravel_scrape::exposition::{self, BadPage, Format};
use caravel_scrape::wire::{Answer, Monitored, SeriesRequest};
use caravel_scrape::{Recorded, Target, Windows, relabel};
use k8s_openapi::api::core::v1::{Pod, Service};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::PodView;
use crate::context::NodeContext;
use crate::spawn;
use crate::status::events::Kind;
use schedule::Schedule;

/// Pages that are read at one time.
const AT_ONCE: usize = 8;
/// How often it is looked for pods that are due.
const LOOK: Duration = Duration::from_secs(1);
/// After a server last asked.
const WANTED: Duration = Duration::from_secs(120);
/// For the relabelings of one page. Parsing is bounded by its limits in bytes.
const RELABEL_WITHIN: Duration = Duration::from_secs(5);
/// Series of one page.
const MOST_SERIES: usize = 10_000;

/// What the pods told, and when a server last wanted to know.
pub(crate) struct Scraped {
    pub ingress: ingress::Proxy,
    pub reports: reports::Reports,
    rises: traffic::Rises,
    /// When the proxy was last sampled, and the namespaces that it had then.
    proxied: Mutex<(Option<Instant>, BTreeSet<String>)>,
    began: Instant,
    windows: Mutex<Windows>,
    asked: Mutex<Option<Instant>>,
    /// The pages that monitors select, as the server last sent them.
    monitored: Mutex<Vec<Arc<Monitored>>>,
}

impl Scraped {
    pub fn new(node: &str, run_dir: &std::path::Path) -> Self {
        Self {
            ingress: ingress::Proxy::new(run_dir),
            reports: reports::Reports::default(),
            rises: traffic::Rises::default(),
            proxied: Mutex::default(),
            began: Instant::now(),
            windows: Mutex::new(Windows::new(node)),
            asked: Mutex::new(None),
            monitored: Mutex::default(),
        }
    }

    pub async fn answer(&self, ask: &SeriesRequest) -> Answer {
        self.sample_proxy(ingress::FRESH).await;
        *self.asked.lock() = Some(Instant::now());
        *self.monitored.lock() = ask.monitored.iter().cloned().map(Arc::new).collect();
        self.windows.lock().answer(ask, self.now())
    }

    async fn sample_proxy(&self, unless_within: Duration) {
        {
            let last = &mut self.proxied.lock().0;
            if last.is_some_and(|at| at.elapsed() < unless_within) {
                return;
            }
            *last = Some(Instant::now());
        }
        let mut traffic = self.ingress.traffic().await;
        self.proxied.lock().1 = traffic.iter().map(|it| it.namespace.clone()).collect();
        traffic.retain(|it| !self.rises.is_recent(&it.namespace));
        self.record_traffic(traffic);
    }

    fn record_traffic(&self, traffic: Vec<Traffic>) {
        for (of, samples) in ingress::pages(traffic) {
            if let Err(why) = self.windows.lock().record(of, self.now(), samples) {
                tracing::warn!(why, "the metrics of a namespace's Ingresses are not kept");
            }
        }
    }

    fn is_wanted(&self) -> bool {
        self.asked.lock().is_some_and(|at| at.elapsed() < WANTED)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// One page was read, or not.
struct Read {
    key: String,
    view: Arc<PodView>,
    outcome: Result<(), String>,
}

/// Watches for changes of load between scrapes, until the node's daemon ends.
pub(crate) async fn watch(context: Arc<NodeContext>, scraped: Arc<Scraped>) {
    let (proxy, reports) = (&scraped.ingress, &scraped.reports);
    let record = |traffic| caravel_host::blocking(|| scraped.record_traffic(traffic));
    tokio::select! {
        () = context.shutdown.cancelled() => {}
        () = cpu::watch(&context, reports) => {}
        () = scraped.rises.follow(proxy, reports) => {}
        () = scraped.rises.measure(proxy, reports, record) => {}
    }
}

/// Runs until the node's daemon ends.
pub(crate) async fn keep(context: Arc<NodeContext>, scraped: Arc<Scraped>) {
    let mut schedule = Schedule::default();
    let mut reading: JoinSet<Read> = JoinSet::new();
    loop {
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            Some(read) = reading.join_next() => {
                if let Ok(Read { key, view, outcome }) = read {
                    let tell = schedule.done(&key, outcome.is_ok(), Instant::now());
                    if let Err(why) = &outcome {
                        tracing::debug!(pod = view.pod.metadata.name, why, "a pod's metrics cannot be read");
                        if tell {
                            context.events.pod(&view.pod, Kind::Warning, "FailedScrape", why);
                        }
                    }
                }
            }
            () = tokio::time::sleep(LOOK) => {}
        }
        if scraped.is_wanted() {
            scraped.sample_proxy(ingress::PERIOD).await;
        }
        let targets = if scraped.is_wanted() {
            targets(context.pods.list(), &scraped.monitored.lock())
        } else {
            BTreeMap::new()
        };
        scraped.windows.lock().retain(
            |key| {
                targets.contains_key(key)
                    || key.strip_prefix(ingress::KEY).is_some_and(|it| {
                        scraped.proxied.lock().1.contains(it) || scraped.rises.is_recent(it)
                    })
            },
            scraped.now(),
        );
        let room = AT_ONCE - reading.len();
        let pages = targets
            .iter()
            .map(|(key, asked)| (key, asked.view.pod.metadata.namespace()));
        for key in schedule.due(pages, room, Instant::now()) {
            if let Some(asked) = targets.get(&key).cloned() {
                let (context, scraped) = (context.clone(), scraped.clone());
                spawn::step(&mut reading, async move {
                    let outcome = read(&context, &scraped, &key, &asked).await;
                    Read {
                        key,
                        view: asked.view,
                        outcome,
                    }
                });
            }
        }
    }
}

/// A metrics endpoint to scrape.
#[derive(Clone)]
struct ScrapeJob {
    view: Arc<PodView>,
    target: Result<Target, String>,
    monitored: Option<Arc<Monitored>>,
}

/// The pages by pod and URL. One that both annotations and a monitor name is read once, or sums would double.
fn targets(pods: Vec<Arc<PodView>>, monitored: &[Arc<Monitored>]) -> BTreeMap<String, ScrapeJob> {
    let mut targets = BTreeMap::new();
    for view in pods {
        let annotated = Target::of(&view.pod, view.ip).map_err(|refusal| refusal.to_string());
        let annotated = annotated.transpose().map(|target| (target, None));
        let selected = monitored
            .iter()
            .filter(|page| page.pod_uid == view.uid)
            .filter_map(|page| Some((Ok(Target::monitored(page, view.ip?)?), Some(page.clone()))));
        for (target, monitored) in annotated.into_iter().chain(selected) {
            let url = target.as_ref().map(Target::url).unwrap_or_default();
            let (key, view) = (format!("{} {url}", view.uid), view.clone());
            targets.insert(
                key,
                ScrapeJob {
                    view,
                    target,
                    monitored,
                },
            );
        }
    }
    targets
}

async fn read(
    context: &NodeContext,
    scraped: &Scraped,
    key: &str,
    asked: &ScrapeJob,
) -> Result<(), String> {
    let (pod, target) = (&asked.view.pod, asked.target.as_ref()?);
    let failed = |why: String| match &asked.monitored {
        Some(page) => format!("{}: Get \"{}\": {why}", page.monitor, target.url()),
        None => format!("Get \"{}\": {why}", target.url()),
    };
    let page = page::read(target).await.map_err(failed)?;
    let name = |name: &Option<String>| name.clone().unwrap_or_default();
    let of = Recorded {
        key: key.to_owned(),
        namespace: name(&pod.metadata.namespace),
        pod: name(&pod.metadata.name),
        services: caravel_host::blocking(|| services(&context.services.state(), pod)),
    };
    let owner = [
        of.namespace.clone(),
        context.config.name.clone(),
        of.pod.clone(),
    ];
    let (monitored, has_services) = (asked.monitored.clone(), !of.services.is_empty());
    // A large page takes a while, and nothing else waits for it.
    let samples = spawn::blocking(move || {
        let format = Format::of(page.content_type.as_deref());
        let samples = exposition::parse(format, &page.body, page.whole, MOST_SERIES)
            .map_err(|BadPage(why)| why)?;
        let began = std::time::Instant::now();
        match monitored {
            Some(monitored) => relabel::page(&monitored, &owner, samples, || {
                began.elapsed() > RELABEL_WITHIN
            }),
            None if has_services => relabel::export_service(samples),
            None => Ok(samples),
        }
    })
    .await
    .map_err(failed)?;
    let now = scraped.now();
    caravel_host::blocking(|| scraped.windows.lock().record(of, now, samples)).map_err(failed)
}

/// The Services that choose a pod.
fn services(all: &[Arc<Service>], pod: &Pod) -> Vec<String> {
    let labels = pod.metadata.labels.as_ref();
    let chooses = |service: &&Arc<Service>| {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        service.metadata.namespace == pod.metadata.namespace
            && selector.is_some_and(|selector| {
                !selector.is_empty()
                    && selector
                        .iter()
                        .all(|(key, value)| labels.and_then(|l| l.get(key)) == Some(value))
            })
    };
    let names = all
        .iter()
        .filter(chooses)
        .filter_map(|s| s.metadata.name.clone());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_of_a_pod() {
        let read = |value| serde_json::from_value::<Service>(value).unwrap();
        let service = |name: &str, namespace: &str, selector: serde_json::Value| {
            let metadata = serde_json::json!({"name": name, "namespace": namespace});
            Arc::new(read(
                serde_json::json!({"metadata": metadata, "spec": {"selector": selector}}),
            ))
        };
        let all = [
            service("web", "shop", serde_json::json!({"app": "web"})),
            service("all", "shop", serde_json::json!({"tier": "front"})),
            service("none", "shop", serde_json::json!({})),
            service("other", "shop", serde_json::json!({"app": "web", "x": "y"})),
            service("web", "elsewhere", serde_json::json!({"app": "web"})),
        ];
        let pod = serde_json::json!({"metadata": {"namespace": "shop", "labels": {"app": "web", "tier": "front"}}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        assert_eq!(services(&all, &pod), ["all", "web"]);
    }
}
