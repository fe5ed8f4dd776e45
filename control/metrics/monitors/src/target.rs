//! Builds the scrape target for one endpoint of a ServiceMonitor or PodMonitor and one port of a
//! pod. [`Target::relabel`] does that in three steps:
//!
//! 1. `labels` builds the labels that the Prometheus operator would give the target. Those that
//!    start with `__` are *internal*, and include the parts of the URL.
//! 2. The endpoint's relabelings change the labels, or drop the target.
//! 3. `port_of` and `path` read the URL from the internal labels. Its host must be the pod's IP
//!    address. The other labels are attached to the scraped series.
//!
//! ```text
//! __scheme__=http  __address__=10.0.0.9:8080  __metrics_path__=/metrics  __param_a=1  job=web
//! gives  http://10.0.0.9:8080/metrics?a=1  with  job=web  instance=10.0.0.9:8080
//! ```

use caravel_api::ObjectMetaExt;
use caravel_scrape::MAX_TIMEOUT;
use caravel_scrape::relabel::{self, Labels, label_name};
use caravel_scrape::wire::Monitored;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::discovery::discover;
use crate::error::MonitorError;
use crate::monitor::{Endpoint, Monitor};
use crate::port::{self, PodPort};
use crate::units;

const ADDRESS: &str = "__address__";
const SCHEME: &str = "__scheme__";
const PATH: &str = "__metrics_path__";
const TIMEOUT: &str = "__scrape_timeout__";
const PARAM: &str = "__param_";

const MAX_PATH_BYTES: usize = 2048;
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'`');

pub(crate) struct Target<'a> {
    pub monitor: &'a Monitor,
    pub endpoint: &'a Endpoint,
    pub service: Option<&'a Service>,
    pub pod: &'a Pod,
    /// The pod's port, with the Service port and the container that declare it, if any.
    pub port: PodPort<'a>,
}

impl Target<'_> {
    /// Applies the relabelings, and returns the target's scrape settings, or `None` if a relabeling
    /// drops the target. `relabeled_bytes` is increased by the bytes that the rules read and write.
    pub fn relabel(&self, relabeled_bytes: &mut usize) -> Result<Option<Monitored>, MonitorError> {
        self.try_relabel(relabeled_bytes)
            .map_err(|cause| MonitorError::field(&self.endpoint.field, cause))
    }

    fn try_relabel(&self, relabeled_bytes: &mut usize) -> Result<Option<Monitored>, String> {
        let (meta, spec) = (&self.pod.metadata, self.pod.spec.as_ref());
        let node = spec.and_then(|spec| spec.node_name.as_deref());
        let pod_identity =
            [meta.namespace(), node.unwrap_or_default(), meta.name()].map(String::from);
        let labels = relabel::apply(
            &self.endpoint.relabelings,
            &pod_identity,
            self.labels(),
            relabeled_bytes,
        );
        let Some(mut labels) = labels.map_err(|why| format!("relabelings: {why}"))? else {
            return Ok(None);
        };
        let internal = Labels::from_iter(labels.extract_if(.., |name, _| name.starts_with("__")));
        let get = |name: &str| internal.get(name).map_or("", String::as_str);
        let https = match get(SCHEME) {
            "http" => false,
            "https" => true,
            _ => return Err(format!("relabelings: {SCHEME} must be http or https")),
        };
        let port = self.port_of(get(ADDRESS), https)?;
        let timeout = units::milliseconds(get(TIMEOUT));
        let timeout = timeout.ok_or_else(|| format!("relabelings: {TIMEOUT} is not a duration"))?;
        let instance = caravel_net::host_port(self.ip(), port);
        labels.entry("instance".into()).or_insert(instance);
        Ok(Some(Monitored {
            pod_uid: meta.uid.clone().unwrap_or_default(),
            https,
            port: port.into(),
            path: self.path(&internal)?,
            labels,
            service: self.service_name().into(),
            timeout_ms: timeout.min(MAX_TIMEOUT.as_secs() * 1000) as u32,
            ..self.endpoint.template.clone()
        }))
    }

    fn ip(&self) -> &str {
        let status = self.pod.status.as_ref();
        status
            .and_then(|status| status.pod_ip.as_deref())
            .unwrap_or_default()
    }

    fn service_name(&self) -> &str {
        self.service.map_or("", |service| service.metadata.name())
    }

    /// Returns the labels that the endpoint's relabelings start from. `namespace`, `node` and `pod`
    /// are not among them: `relabel::apply` receives those separately.
    fn labels(&self) -> Labels {
        let (monitor, endpoint) = (self.monitor, self.endpoint);
        let mut labels = Labels::new();
        if !endpoint.relabelings.is_empty() {
            // These are the `__meta_kubernetes_*` labels, which only relabelings can read.
            labels = discover(&self.port, self.service, self.pod);
        }
        let mut set = |name: &str, value: &str| {
            if !value.is_empty() {
                labels.insert(name.to_owned(), value.to_owned());
            }
        };
        match self.port.number {
            // No port is known. Unless a relabeling adds one, `port_of` uses 80 or 443.
            0 => set(ADDRESS, self.ip()),
            number => set(ADDRESS, &caravel_net::host_port(self.ip(), number)),
        }
        set(
            SCHEME,
            if endpoint.template.https {
                "https"
            } else {
                "http"
            },
        );
        set(PATH, &endpoint.template.path);
        set(TIMEOUT, &endpoint.timeout);
        set("__tmp_prometheus_job_name", &endpoint.job);
        for (name, values) in &endpoint.params {
            set(
                &format!("{PARAM}{name}"),
                values.first().map_or("", String::as_str),
            );
        }
        set("service", self.service_name());
        if let Some(container) = self.port.container {
            set("container", &container.name);
        }
        // The object that the monitor selects: the Service, or the pod for a PodMonitor.
        let selected = self
            .service
            .map_or(&self.pod.metadata, |service| &service.metadata);
        for name in &monitor.service_labels {
            set(&label_name(name), label(selected, name));
        }
        for name in &monitor.pod_labels {
            set(&label_name(name), label(&self.pod.metadata, name));
        }
        // The last of these three values that is not empty becomes the label `job`.
        set("job", &monitor.name);
        set("job", self.service_name());
        set("job", label(selected, &monitor.job_label));
        set("endpoint", &endpoint.name);
        labels
    }

    /// Returns the port of a relabeled address. If the pod is not in the monitor's namespace, the
    /// pod or its Service must declare that port.
    fn port_of(&self, address: &str, https: bool) -> Result<u16, String> {
        let ip_and_colon = caravel_net::host_port(self.ip(), "");
        let port = match address.strip_prefix(&ip_and_colon) {
            Some(port) => port.parse::<u16>().ok().filter(|port| *port > 0),
            None => (address == self.ip()).then_some(if https { 443 } else { 80 }),
        };
        let port = port.ok_or_else(|| {
            format!("relabelings: {ADDRESS} must be the pod's IP address with a port")
        })?;
        let mut declared = port::declared(self.pod).chain([self.port]);
        if self.pod.metadata.namespace() != self.monitor.namespace
            && !declared.any(|declared| declared.number == i32::from(port))
        {
            return Err(format!(
                "a pod of another namespace does not declare the port {port}"
            ));
        }
        Ok(port)
    }

    /// Returns the path with its query. A label `__param_<name>` replaces a parameter's first
    /// value: `__param_a=3` turns `a=1&a=2` into `a=3&a=2`.
    fn path(&self, internal: &Labels) -> Result<String, String> {
        let mut params = self.endpoint.params.clone();
        for (label, value) in internal {
            if let Some(name) = label.strip_prefix(PARAM) {
                let values = params.entry(name.into()).or_default();
                match values.first_mut() {
                    Some(first) => first.clone_from(value),
                    None => values.push(value.clone()),
                }
            }
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        for (name, values) in &params {
            query.extend_pairs(values.iter().map(|value| (name, value)));
        }
        let query = query.finish();
        let path = internal.get(PATH).map_or("", String::as_str);
        let path = utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), ESCAPED_IN_PATH);
        let separator = if query.is_empty() { "" } else { "?" };
        let path = format!("/{path}{separator}{query}");
        if path.len() > MAX_PATH_BYTES {
            return Err(format!(
                "the path is longer than {MAX_PATH_BYTES} bytes, with params"
            ));
        }
        Ok(path)
    }
}

fn label<'a>(metadata: &'a ObjectMeta, name: &str) -> &'a str {
    let value = metadata.labels.as_ref().and_then(|labels| labels.get(name));
    value.map_or("", String::as_str)
}
