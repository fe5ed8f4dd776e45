//! Scrapes the metrics endpoints of this node's pods every 15 seconds, and reports each failure as
//! an Event on the pod. The [`Recorder`] stores the samples until the leader requests them.
//!
//! Each scrape is limited in bytes, series and time, so a slow or broken pod does not affect other
//! pods.
//!
//! A *target* is an endpoint to scrape. It is selected by a pod's `prometheus.io` annotations, or
//! by a *monitor* (a ServiceMonitor or PodMonitor). A *page* is the body of a target's response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::pods::{PodView, Pods};
use caravel_scrape::exposition::BadPage;
use caravel_scrape::page::{self, Origin};
use caravel_scrape::wire::Monitored;
use caravel_scrape::{PageIdentity, Refusal, Target};
use caravel_supervisor::BoxError;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::runtime::reflector::Store;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::fetch::{FetchError, fetch};
use super::ingress;
use super::oauth2::TokenCache;
use super::recorder::Recorder;
use super::schedule::Schedule;

const MAX_CONCURRENT: usize = 8;
/// How often the schedule is checked for targets that are due.
const TICK: Duration = Duration::from_secs(1);
/// The time limit for applying a monitor's relabeling rules to a page. A page without a monitor
/// needs no time limit, because its size bounds the work.
const RELABEL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum ScrapeError {
    #[error(transparent)]
    Annotation(#[from] Refusal),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Parse(#[from] BadPage),
    #[error(transparent)]
    Record(BoxError),
}

#[derive(Clone)]
pub(crate) struct Scraper {
    pub node: String,
    pub pods: Pods,
    pub services: Store<Service>,
    pub events: Events,
    pub recorder: Arc<Recorder>,
}

/// A metrics endpoint to scrape.
#[derive(Clone)]
struct ScrapeJob {
    /// The pod, with the node's knowledge of it, such as its IP address.
    view: Arc<PodView>,
    /// The endpoint, or why the pod's annotations are invalid.
    target: Result<Target, Refusal>,
    /// The monitor's settings, or `None` if annotations select the target.
    monitored: Option<Arc<Monitored>>,
}

struct Finished {
    /// The job's key from [`list_jobs`]: the pod's UID and the target's URL.
    key: String,
    job: ScrapeJob,
    result: Result<(), ScrapeError>,
}

impl Scraper {
    pub async fn run(self) {
        let recorder = &self.recorder;
        let mut schedule = Schedule::default();
        let mut running = JoinSet::new();
        // Each target has its own OAuth 2.0 token.
        let mut tokens: BTreeMap<String, Arc<TokenCache>> = BTreeMap::new();
        loop {
            tokio::select! {
                Some(joined) = running.join_next() => {
                    if let Ok(finished) = joined {
                        self.report(&mut schedule, finished);
                    }
                }
                () = tokio::time::sleep(TICK) => {}
            }
            // The supervisor reports this loop as stalled if the guard is held for too long.
            let _stall_guard = caravel_supervisor::busy();
            // Samples are useful only if the leader fetches them. So the pods and the node's
            // Ingress proxy are sampled only while the leader has made a recent request.
            let jobs = if recorder.is_wanted() {
                recorder.sample_proxy(ingress::PERIOD).await;
                list_jobs(self.pods.list(), &recorder.monitored.lock())
            } else {
                BTreeMap::new()
            };
            recorder.prune(|key| jobs.contains_key(key));
            tokens.retain(|key, _| jobs.contains_key(key));
            // Start the scrapes that are due, as far as `MAX_CONCURRENT` allows.
            let namespaces = jobs
                .iter()
                .map(|(key, job)| (key, job.view.pod.metadata.namespace()));
            for key in schedule.due(namespaces, MAX_CONCURRENT - running.len(), Instant::now()) {
                if let Some(job) = jobs.get(&key).cloned() {
                    let scraper = self.clone();
                    let token = tokens.entry(key.clone()).or_default().clone();
                    running.spawn(async move {
                        let result = scraper.scrape(&key, &job, &token).await;
                        Finished { key, job, result }
                    });
                }
            }
        }
    }

    fn report(&self, schedule: &mut Schedule, Finished { key, job, result }: Finished) {
        let error = result.err().map(|error| error.to_string());
        let is_event_due = schedule.done(&key, error.as_deref(), Instant::now());
        let Some(error) = error else { return };
        let message = match (&job.target, &job.monitored) {
            (Err(_), _) => error,
            (Ok(target), None) => format!("Get \"{}\": {error}", target.url()),
            (Ok(target), Some(monitored)) => {
                format!("{}: Get \"{}\": {error}", monitored.monitor, target.url())
            }
        };
        let pod = &job.view.pod;
        tracing::debug!(
            pod = pod.metadata.name,
            why = message,
            "cannot scrape a pod's metrics"
        );
        if is_event_due {
            self.events
                .pod(pod, Kind::Warning, "FailedScrape", &message);
        }
    }

    async fn scrape(
        &self,
        key: &str,
        job: &ScrapeJob,
        token: &TokenCache,
    ) -> Result<(), ScrapeError> {
        let pod = &job.view.pod;
        let target = job.target.clone()?;
        let monitor_settings = job.monitored.clone().unwrap_or_default();
        let fetched = fetch(&target, &monitor_settings, token).await?;
        let source = PageIdentity {
            key: key.to_owned(),
            namespace: pod.metadata.namespace().to_owned(),
            pod: pod.metadata.name().to_owned(),
            services: caravel_host::blocking(|| services(&self.services.state(), pod)),
        };
        // The values of the labels that identify the pod in each series.
        let owner = [
            source.namespace.clone(),
            self.node.clone(),
            source.pod.clone(),
        ];
        let monitored = job.monitored.clone();
        let has_services = !source.services.is_empty();
        let parse = move || {
            let origin = Origin {
                owner: &owner,
                has_services,
                monitored: monitored.as_deref(),
            };
            let began = std::time::Instant::now();
            page::samples(&fetched, &origin, || began.elapsed() > RELABEL_TIMEOUT)
        };
        let samples = caravel_host::spawn_blocking(parse).await?;
        let now = self.recorder.now();
        caravel_host::blocking(|| self.recorder.windows.lock().record(source, now, samples))
            .map_err(|error| ScrapeError::Record(error.into()))
    }
}

/// Returns a job for each target, keyed by the pod's UID and the URL. If both annotations and a
/// monitor select a target, the monitor's job replaces the other one. Scraping the target twice
/// would make sums count its series twice.
fn list_jobs(
    pods: Vec<Arc<PodView>>,
    monitor_endpoints: &[Arc<Monitored>],
) -> BTreeMap<String, ScrapeJob> {
    let mut jobs = BTreeMap::new();
    for view in pods {
        let mut add = |target: Result<Target, Refusal>, monitored: Option<Arc<Monitored>>| {
            let url = target.as_ref().map(Target::url).unwrap_or_default();
            let job = ScrapeJob {
                view: view.clone(),
                target,
                monitored,
            };
            jobs.insert(format!("{} {url}", view.uid), job);
        };
        if let Some(annotated) = Target::of(&view.pod, view.ip).transpose() {
            add(annotated, None);
        }
        let Some(ip) = view.ip else { continue };
        for endpoint in monitor_endpoints {
            if endpoint.pod_uid == view.uid
                && let Some(target) = Target::monitored(endpoint, ip)
            {
                add(Ok(target), Some(endpoint.clone()));
            }
        }
    }
    jobs
}

/// The sorted names of the Services that select a pod.
fn services(all: &[Arc<Service>], pod: &Pod) -> Vec<String> {
    let mut names: Vec<String> = all
        .iter()
        .filter(|service| selects(service, pod))
        .filter_map(|service| service.metadata.name.clone())
        .collect();
    names.sort();
    names
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let spec = service.spec.as_ref();
    let Some(selector) = spec.and_then(|spec| spec.selector.as_ref()) else {
        return false;
    };
    let label = |key: &String| pod.metadata.labels.as_ref()?.get(key);
    service.metadata.namespace == pod.metadata.namespace
        && !selector.is_empty()
        && selector
            .iter()
            .all(|(key, value)| label(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_matched_to_the_services_in_its_namespace_that_select_it() {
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
