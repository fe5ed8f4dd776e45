//! The spec of a ServiceMonitor or PodMonitor. An endpoint that cannot be followed is left out; the others stay.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::Selector;
use caravel_scrape::relabel::Relabeler;
use caravel_scrape::wire::{Monitored, Relabeling};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Map, Value};

use crate::error::MonitorError;
use crate::fields::{Fields, Finding};

const MOST_ENDPOINTS: usize = 16;
const MOST_RELABELINGS: usize = 32;
const LONGEST_PATH: usize = 2048;

pub(crate) const META: &str = "__meta_kubernetes_";
/// The labels of service discovery that `target` sets, after [`META`]. Those that end in `_` are prefixes.
const DISCOVERED: &str = "namespace endpoint_port_name endpoint_node_name service_name service_label_ service_labelpresent_ \
    service_annotation_ service_annotationpresent_ pod_name pod_label_ pod_labelpresent_ pod_annotation_ pod_annotationpresent_ \
    pod_uid pod_ip pod_host_ip pod_node_name pod_phase pod_ready pod_container_name pod_container_port_name \
    pod_container_port_number pod_controller_kind pod_controller_name";

pub(crate) struct Monitor {
    pub of_services: bool,
    /// `namespace/name`
    pub name: String,
    pub selector: Selector,
    /// None: all of them.
    pub namespaces: Option<BTreeSet<String>>,
    pub job_label: String,
    pub service_labels: Vec<String>,
    pub pod_labels: Vec<String>,
    pub endpoints: Vec<Endpoint>,
}

pub(crate) struct Endpoint {
    /// `spec.endpoints[0]`
    pub field: String,
    pub port: Port,
    pub relabelings: Vec<Relabeler>,
    /// What the pages of all pods have in common.
    pub page: Monitored,
}

pub(crate) enum Port {
    OfService(String),
    OfContainer(IntOrString),
}

impl Monitor {
    pub fn read(
        kind: &str,
        namespace: &str,
        name: &str,
        json: &[u8],
        findings: &mut Vec<Finding>,
    ) -> Result<Self, MonitorError> {
        let mut object: Map<String, Value> = serde_json::from_slice(json)?;
        let Some(Value::Object(spec)) = object.remove("spec") else {
            return Err(MonitorError::field("spec", "Required value"));
        };
        let mut spec = Fields::new("spec".into(), spec);
        let of_services = kind == "ServiceMonitor";
        let selector: Option<LabelSelector> = spec.take("selector")?;
        let selector = selector.ok_or_else(|| spec.invalid("selector", "Required value"))?;
        let mut scope = spec.object("namespaceSelector")?;
        let (any, mut namespaces): (bool, BTreeSet<String>) =
            (scope.take("any")?, scope.take("matchNames")?);
        scope.finish(findings)?;
        if namespaces.is_empty() {
            namespaces.insert(namespace.into());
        }
        let mut monitor = Self {
            of_services,
            name: format!("{namespace}/{name}"),
            selector: Selector::from_label_selector(Some(&selector))
                .map_err(|error| spec.invalid("selector", error))?,
            namespaces: (!any).then_some(namespaces),
            job_label: spec.take("jobLabel")?,
            service_labels: if of_services {
                spec.take("targetLabels")?
            } else {
                Vec::new()
            },
            pod_labels: spec.take("podTargetLabels")?,
            endpoints: Vec::new(),
        };
        let page = Monitored {
            monitor: format!("{kind} {}", monitor.name),
            sample_limit: spec.take("sampleLimit")?,
            ..Monitored::default()
        };
        let list = if of_services {
            "endpoints"
        } else {
            "podMetricsEndpoints"
        };
        for fields in spec.list(list, MOST_ENDPOINTS)? {
            match Endpoint::read(fields, of_services, page.clone(), findings) {
                Ok(endpoint) => monitor.endpoints.push(endpoint),
                Err(why) => findings.push(Finding::skipped(why)),
            }
        }
        spec.finish(findings)?;
        Ok(monitor)
    }
}

impl Endpoint {
    fn read(
        mut fields: Fields,
        of_services: bool,
        mut page: Monitored,
        findings: &mut Vec<Finding>,
    ) -> Result<Self, MonitorError> {
        let name: String = fields.take("port")?;
        let number: Option<IntOrString> = fields.take("portNumber")?;
        let port = match (name.is_empty(), number.or(fields.take("targetPort")?)) {
            (false, _) if of_services => Port::OfService(name),
            (false, _) => Port::OfContainer(IntOrString::String(name)),
            (true, Some(port)) => Port::OfContainer(port),
            (true, None) => return Err(fields.invalid("port", "Required value")),
        };
        page.https = match fields.text("scheme", "http")?.to_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return Err(fields.invalid("scheme", "must be http or https")),
        };
        let mut tls = fields.object("tlsConfig")?;
        if !tls.take::<bool>("insecureSkipVerify")? && page.https {
            return Err(tls.invalid(
                "insecureSkipVerify",
                "must be true: checking a pod's certificate is not supported",
            ));
        }
        tls.finish(findings)?;
        page.path = path(&mut fields)?;
        page.honor_labels = fields.take("honorLabels")?;
        if page.honor_labels {
            findings.push(Finding::ignored(fields.invalid(
                "honorLabels",
                "ignored for the labels namespace, node and pod",
            )));
        }
        for rule in fields.list("metricRelabelings", MOST_RELABELINGS)? {
            page.relabelings
                .push(relabeler(rule, false, findings)?.written);
        }
        let rules = fields.list("relabelings", MOST_RELABELINGS)?.into_iter();
        let relabelings = rules
            .map(|rule| relabeler(rule, true, findings))
            .collect::<Result<_, _>>()?;
        let field = fields.path.clone();
        fields.finish(findings)?;
        Ok(Self {
            field,
            port,
            relabelings,
            page,
        })
    }
}

/// `path` with `params` as its query.
fn path(fields: &mut Fields) -> Result<String, MonitorError> {
    let mut path = fields.text("path", "/metrics")?;
    if path
        .bytes()
        .any(|b| !b.is_ascii_graphic() || b"?#".contains(&b))
    {
        return Err(fields.invalid("path", "must be a URL path; a query goes in params"));
    }
    if !path.starts_with('/') {
        path.insert(0, '/');
    }
    let params: BTreeMap<String, Vec<String>> = fields.take("params")?;
    let mut pairs = params
        .iter()
        .flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
    while path.len() <= LONGEST_PATH {
        let Some((name, value)) = pairs.next() else {
            return Ok(path);
        };
        path.push(if path.contains('?') { '&' } else { '?' });
        path += &form_urlencoded::Serializer::new(String::new())
            .append_pair(name, value)
            .finish();
    }
    Err(fields.invalid(
        "path",
        format!("longer than {LONGEST_PATH} bytes, with params"),
    ))
}

fn relabeler(
    mut fields: Fields,
    of_target: bool,
    findings: &mut Vec<Finding>,
) -> Result<Relabeler, MonitorError> {
    let written = Relabeling {
        action: fields.text("action", "replace")?,
        source_labels: fields.take("sourceLabels")?,
        separator: fields
            .take::<Option<_>>("separator")?
            .unwrap_or_else(|| ";".into()),
        regex: fields.text("regex", "(.*)")?,
        target_label: fields.take("targetLabel")?,
        replacement: fields
            .take::<Option<_>>("replacement")?
            .unwrap_or_else(|| "$1".into()),
    };
    if of_target
        && let Some(label) = written
            .source_labels
            .iter()
            .find(|label| !is_discovered(label))
    {
        return Err(fields.invalid("sourceLabels", format!("{label} is not supported")));
    }
    let relabeler = Relabeler::new(written).map_err(|cause| MonitorError::Relabeling {
        path: fields.path.clone(),
        source: cause.into(),
    })?;
    fields.finish(findings)?;
    Ok(relabeler)
}

/// False for a label that Prometheus would give a target and `target` does not.
fn is_discovered(label: &str) -> bool {
    match label.strip_prefix(META) {
        Some(rest) => DISCOVERED
            .split(' ')
            .any(|known| rest == known || (known.ends_with('_') && rest.starts_with(known))),
        None => !label.starts_with("__param_") && !label.starts_with("__scrape_"),
    }
}
