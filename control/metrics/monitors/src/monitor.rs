//! Parses the spec of a ServiceMonitor or PodMonitor. An invalid or unsupported endpoint is skipped
//! and reported in a warning (a [`Finding`]), and the monitor's other endpoints are still scraped.
//!
//! [`Fields`] is a JSON object whose fields are removed as they are parsed. `take` returns the
//! type's default for an absent field. The fields that remain are reported as ignored or
//! unsupported.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::Selector;
use caravel_scrape::MAX_TIMEOUT;
use caravel_scrape::relabel::Relabeler;
use caravel_scrape::wire::{Limits, Monitored, Relabeling};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Map, Value};

use crate::credentials::CredentialSettings;
use crate::discovery::is_discovered;
use crate::error::MonitorError;
use crate::fields::{Fields, Finding};
use crate::port::Port;
use crate::units;

const MAX_ENDPOINTS: usize = 16;
const MAX_RELABELINGS: usize = 32;
/// The size limit of `path` with `params`, before they are encoded.
const MAX_URL_BYTES: usize = 2048;

pub(crate) struct Monitor {
    /// True for a ServiceMonitor, and false for a PodMonitor.
    pub is_service_monitor: bool,
    pub namespace: String,
    /// The monitor's name, as `namespace/name`.
    pub name: String,
    pub selector: Selector,
    /// The namespaces in which the selector applies. `None` means all namespaces.
    pub namespaces: Option<BTreeSet<String>>,
    pub job_label: String,
    pub service_labels: Vec<String>,
    pub pod_labels: Vec<String>,
    pub endpoints: Vec<Endpoint>,
}

pub(crate) struct Endpoint {
    /// The endpoint's field path, such as `spec.endpoints[0]`.
    pub field: String,
    /// The name that the Prometheus operator gives this scrape job, such as
    /// `podMonitor/shop/web/0`.
    pub job: String,
    /// The value of the label `endpoint`.
    pub name: String,
    pub port: Port,
    pub params: BTreeMap<String, Vec<String>>,
    /// The value of the label `__scrape_timeout__`.
    pub timeout: String,
    pub credentials: CredentialSettings,
    pub relabelings: Vec<Relabeler>,
    /// The scrape settings that all targets of this endpoint share. Each target gets a copy to fill
    /// in.
    pub template: Monitored,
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
        let is_service_monitor = kind == "ServiceMonitor";
        let selector: Option<LabelSelector> = spec.take("selector")?;
        let selector = selector.ok_or_else(|| spec.invalid("selector", "Required value"))?;
        let namespaces = read_namespaces(&mut spec, namespace, findings)?;
        let mut monitor = Self {
            is_service_monitor,
            namespace: namespace.into(),
            name: format!("{namespace}/{name}"),
            selector: Selector::from_label_selector(Some(&selector))
                .map_err(|error| spec.invalid("selector", error))?,
            namespaces,
            job_label: spec.take("jobLabel")?,
            service_labels: if is_service_monitor {
                spec.take("targetLabels")?
            } else {
                Vec::new()
            },
            pod_labels: spec.take("podTargetLabels")?,
            endpoints: Vec::new(),
        };
        let template = Monitored {
            monitor: format!("{kind} {}", monitor.name),
            sample_limit: spec.take("sampleLimit")?,
            limits: Some(Limits {
                labels: spec.take("labelLimit")?,
                name_length: spec.take("labelNameLengthLimit")?,
                value_length: spec.take("labelValueLengthLimit")?,
                body_bytes: spec.take_amount("bodySizeLimit", units::bytes)?,
            }),
            ..Monitored::default()
        };
        let job_prefix = if is_service_monitor {
            "serviceMonitor"
        } else {
            "podMonitor"
        };
        for (index, fields) in read_endpoints(&mut spec, kind)?.into_iter().enumerate() {
            let job = format!("{job_prefix}/{namespace}/{name}/{index}");
            match Endpoint::read(fields, is_service_monitor, job, template.clone(), findings) {
                Ok(endpoint) => monitor.endpoints.push(endpoint),
                Err(why) => findings.push(Finding::skipped(why)),
            }
        }
        spec.report_remaining(findings)?;
        Ok(monitor)
    }
}

/// Returns the namespaces in which a monitor of `own_namespace` selects. `None` means all.
pub(crate) fn read_namespaces(
    spec: &mut Fields,
    own_namespace: &str,
    findings: &mut Vec<Finding>,
) -> Result<Option<BTreeSet<String>>, MonitorError> {
    let mut scope = spec.take_object("namespaceSelector")?;
    let any: bool = scope.take("any")?;
    let mut namespaces: BTreeSet<String> = scope.take("matchNames")?;
    scope.report_remaining(findings)?;
    if namespaces.is_empty() {
        namespaces.insert(own_namespace.into());
    }
    Ok((!any).then_some(namespaces))
}

pub(crate) fn read_endpoints(spec: &mut Fields, kind: &str) -> Result<Vec<Fields>, MonitorError> {
    let field = match kind {
        "ServiceMonitor" => "endpoints",
        _ => "podMetricsEndpoints",
    };
    spec.take_list(field, MAX_ENDPOINTS)
}

impl Endpoint {
    fn read(
        mut fields: Fields,
        is_service_monitor: bool,
        job: String,
        mut template: Monitored,
        findings: &mut Vec<Finding>,
    ) -> Result<Self, MonitorError> {
        let (port, name) = read_port(&mut fields, is_service_monitor)?;
        template.https = match fields.take_text("scheme", "http")?.to_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return Err(fields.invalid("scheme", "must be http or https")),
        };
        template.path = fields.take_text("path", "/metrics")?;
        let params: BTreeMap<String, Vec<String>> = fields.take("params")?;
        if template.path.len() + query_length(&params) > MAX_URL_BYTES {
            let why = format!("longer than {MAX_URL_BYTES} bytes, with params");
            return Err(fields.invalid("path", why));
        }
        let follows_redirects: Option<bool> = fields.take("followRedirects")?;
        template.refuses_redirects = follows_redirects == Some(false);
        let timeout = fields.take_amount("scrapeTimeout", units::milliseconds)?;
        if u128::from(timeout) > MAX_TIMEOUT.as_millis() {
            let why = format!("lowered to {MAX_TIMEOUT:?}");
            findings.push(Finding::ignored(fields.invalid("scrapeTimeout", why)));
        }
        template.honor_labels = fields.take("honorLabels")?;
        if template.honor_labels {
            findings.push(Finding::ignored(fields.invalid(
                "honorLabels",
                "ignored for the labels namespace, node and pod",
            )));
        }
        // Metric relabelings are compiled here only to validate them. The nodes, which do the
        // scraping, get the rules' original text.
        for rule in fields.take_list("metricRelabelings", MAX_RELABELINGS)? {
            let compiled = compile_rule(rule, AppliesTo::Metrics, findings)?;
            template.relabelings.push(compiled.written);
        }
        let rules = fields
            .take_list("relabelings", MAX_RELABELINGS)?
            .into_iter();
        let relabelings = rules
            .map(|rule| compile_rule(rule, AppliesTo::Targets, findings))
            .collect::<Result<_, _>>()?;
        let endpoint = Self {
            field: fields.path.clone(),
            job,
            name,
            port,
            params,
            timeout: format!("{timeout}ms"),
            credentials: CredentialSettings::read(&mut fields, findings)?,
            relabelings,
            template,
        };
        fields.report_remaining(findings)?;
        Ok(endpoint)
    }
}

/// Estimates the length of the query string, which repeats a parameter's name for each value.
fn query_length(params: &BTreeMap<String, Vec<String>>) -> usize {
    let mut length = 0;
    for (name, values) in params {
        let repetitions = values.len().max(1);
        length += name.len() * repetitions + values.join("&").len() + 1;
    }
    length
}

/// Returns the port, and the value of the label `endpoint`.
fn read_port(
    fields: &mut Fields,
    is_service_monitor: bool,
) -> Result<(Port, String), MonitorError> {
    let name: String = fields.take("port")?;
    if name.contains(['|', '*', '+', '(', '[']) {
        return Err(fields.invalid("port", "regular expressions are not supported"));
    }
    let number: Option<IntOrString> = fields.take("portNumber")?;
    let target: Option<IntOrString> = fields.take("targetPort")?;
    if !name.is_empty() {
        let port = if is_service_monitor {
            Port::OfService(name.clone())
        } else {
            Port::OfContainer(IntOrString::String(name.clone()))
        };
        return Ok((port, name));
    }
    let label = match &target {
        Some(IntOrString::String(target_name)) => target_name.clone(),
        Some(IntOrString::Int(target_number)) => target_number.to_string(),
        None => String::new(),
    };
    let port = number.or(target).map_or(Port::Any, Port::OfContainer);
    Ok((port, label))
}

/// The labels that a relabeling rule works on.
#[derive(Clone, Copy, PartialEq)]
enum AppliesTo {
    /// The rule is in `relabelings`.
    Targets,
    /// The rule is in `metricRelabelings`.
    Metrics,
}

fn compile_rule(
    mut fields: Fields,
    applies_to: AppliesTo,
    findings: &mut Vec<Finding>,
) -> Result<Relabeler, MonitorError> {
    let written = Relabeling {
        action: fields.take_text("action", "replace")?,
        source_labels: fields.take("sourceLabels")?,
        separator: fields
            .take::<Option<_>>("separator")?
            .unwrap_or_else(|| ";".into()),
        regex: fields.take_text("regex", "(.*)")?,
        target_label: fields.take("targetLabel")?,
        replacement: fields
            .take::<Option<_>>("replacement")?
            .unwrap_or_else(|| "$1".into()),
        modulus: fields.take("modulus")?,
    };
    // Refuse a rule that reads a `__meta_kubernetes_*` label which Caravel never sets on a target.
    if applies_to == AppliesTo::Targets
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
    fields.report_remaining(findings)?;
    Ok(relabeler)
}
