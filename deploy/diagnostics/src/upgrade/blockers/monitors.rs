//! Finds the ServiceMonitors and PodMonitors that send credentials to the pods of another
//! namespace, where an autoscaler may depend on their metrics. Those pods will not be scraped.

use crate::upgrade::discovery::{items, text};
use serde_json::Value;
use std::collections::BTreeSet;

/// The fields of an endpoint that name a Secret with credentials.
const CREDENTIALS: [&str; 5] = [
    "/authorization/credentials/name",
    "/basicAuth/password/name",
    "/bearerTokenSecret/name",
    "/oauth2/clientSecret/name",
    "/tlsConfig/keySecret/name",
];

#[derive(Default)]
pub(super) struct Monitors {
    /// The namespaces with an autoscaler on an application's metrics.
    autoscaled: BTreeSet<String>,
    /// Whether an autoscaler uses an external metric, which may come from any namespace.
    has_external_metric: bool,
    pub blockers: Vec<(String, String)>,
}

impl Monitors {
    pub fn add(&mut self, subject: &str, object: &Value) {
        let (namespace, spec) = (text(object, "/metadata/namespace"), &object["spec"]);
        match text(object, "/kind") {
            "HorizontalPodAutoscaler" => {
                for metric in items(&spec["metrics"]) {
                    match text(metric, "/type") {
                        "Pods" | "Object" => _ = self.autoscaled.insert(namespace.to_owned()),
                        "External" => self.has_external_metric = true,
                        _ => {}
                    }
                }
            }
            kind @ ("ServiceMonitor" | "PodMonitor")
                if has_credentials(spec) && self.feeds_other_namespace(namespace, spec) =>
            {
                let (kind, name) = (kind.to_lowercase(), text(object, "/metadata/name"));
                let message = format!(
                    r#"its credentials will go only to pods of its own namespace, so autoscalers elsewhere would lose their metrics. Copy it and its Secret to the pods' namespace, and then run: kubectl -n {namespace} patch {kind} {name} --type=merge -p '{{"spec":{{"namespaceSelector":null}}}}'"#
                );
                self.blockers.push((subject.to_owned(), message));
            }
            _ => {}
        }
    }

    fn feeds_other_namespace(&self, own: &str, spec: &Value) -> bool {
        let selector = &spec["namespaceSelector"];
        if selector["any"] == true {
            return self.has_external_metric || self.autoscaled.iter().any(|name| name != own);
        }
        let mut names = items(&selector["matchNames"]).filter_map(Value::as_str);
        names
            .any(|name| name != own && (self.has_external_metric || self.autoscaled.contains(name)))
    }
}

fn has_credentials(spec: &Value) -> bool {
    let mut endpoints = items(&spec["endpoints"]).chain(items(&spec["podMetricsEndpoints"]));
    endpoints.any(|endpoint| {
        CREDENTIALS
            .iter()
            .any(|field| !text(endpoint, field).is_empty())
    })
}
