//! Finds the sites that release 0.7.0 would stop serving as they are served now, each with the
//! command that repairs it before the upgrade:
//!
//! - An Ingress with an access rule under a prefix of Caravel gets 403 for every request.
//! - A host under `tls` without a Secret is redirected from HTTP to HTTPS.
//! - A NetworkPolicy applies to the Ingress proxy of the pod's own node too.

use caravel_api::ObjectName;
use caravel_api::storage::annotation;
use caravel_ingress_rules::{Rules, Table, is_guessed_guard};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;
use std::collections::BTreeSet;

use super::policies::Policies;
use crate::upgrade::discovery::text;

const SSL_REDIRECT: &str = "ingress.caravel.io/ssl-redirect";

#[derive(Default)]
pub struct IngressBlockers {
    table: Table,
    sites: Vec<Site>,
    policies: Policies,
    blockers: Vec<(String, String)>,
}

/// An Ingress that has not explicitly accepted the redirect.
struct Site {
    subject: String,
    name: ObjectName,
    /// The hosts of its rules and under `tls`. The empty host stands for rules without one.
    hosts: BTreeSet<String>,
}

impl IngressBlockers {
    /// Records an object of any kind, which must have its field `kind`. `subject` is the name by
    /// which the report refers to it.
    pub fn add(&mut self, subject: &str, object: &Value) {
        if text(object, "/kind") != "Ingress" {
            self.policies.add(subject, object);
        } else if let Ok(ingress) = caravel_codec::from_value::<Ingress>(object) {
            self.add_ingress(subject, &ingress);
        }
    }

    fn add_ingress(&mut self, subject: &str, ingress: &Ingress) {
        // An Ingress of another controller has no rules.
        let (Some(rules), Some(spec)) = (Rules::of(ingress), &ingress.spec) else {
            return;
        };
        let name = ObjectName::clone(&rules.name);
        for (key, value) in ingress.metadata.annotations.iter().flatten() {
            if is_guessed_guard(key, value) {
                let message = format!(
                    "{key} is unknown and protects nothing, so every request will get 403. Protect the site with an annotation of nginx.ingress.kubernetes.io, and remove this one: {}",
                    annotate(&name, &format!("{key}-"))
                );
                self.blockers.push((subject.to_owned(), message));
            }
        }
        if annotation(&ingress.metadata, SSL_REDIRECT) != Some("true") {
            let spec_rules = spec.rules.as_deref().unwrap_or_default();
            let of_rules = spec_rules
                .iter()
                .map(|rule| rule.host.clone().unwrap_or_default());
            let mut hosts: BTreeSet<String> = of_rules.collect();
            hosts.extend(spec_rules.is_empty().then(String::new));
            for entry in spec.tls.iter().flatten() {
                hosts.extend(entry.hosts.iter().flatten().cloned());
            }
            let (subject, name) = (subject.to_owned(), name.clone());
            self.sites.push(Site {
                subject,
                name,
                hosts,
            });
        }
        self.policies.add_backends(&rules);
        self.table.set(&name, Some(rules));
    }

    /// Returns the subject and the message of each blocker. A message ends with its repair.
    pub fn blockers(self) -> Vec<(String, String)> {
        let mut blockers = self.blockers;
        for site in self.sites {
            if let Some(host) = newly_redirected_host(&self.table, &site) {
                let host = if host.is_empty() { "*" } else { host };
                let message = format!(
                    "HTTP requests for host {host} will be redirected to HTTPS, because it is under tls. To accept that, set {SSL_REDIRECT}=true. To keep serving HTTP: {}",
                    annotate(&site.name, &format!("{SSL_REDIRECT}=false"))
                );
                blockers.push((site.subject, message));
            }
        }
        blockers.extend(self.policies.blockers());
        blockers
    }
}

fn newly_redirected_host<'a>(table: &Table, site: &'a Site) -> Option<&'a str> {
    let rules = table.get(&site.name)?;
    if !rules.options.ssl_redirect || rules.options.force_ssl_redirect {
        return None;
    }
    site.hosts.iter().map(String::as_str).find(|host| {
        table.is_under_tls(rules, host, host) && !table.has_secret(&site.name.namespace, host)
    })
}

fn annotate(ingress: &ObjectName, change: &str) -> String {
    let ObjectName { namespace, name } = ingress;
    format!("kubectl -n {namespace} annotate --overwrite ingress {name} {change}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn blockers(objects: &[Value]) -> Vec<(String, String)> {
        let mut collector = IngressBlockers::default();
        for object in objects {
            collector.add(text(object, "/metadata/name"), object);
        }
        collector.blockers()
    }

    fn ingress(name: &str, annotations: &Value, tls: &Value) -> Value {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let rules = json!([{"host": "a.test", "http": {"paths": paths}}]);
        json!({"kind": "Ingress", "metadata": {"namespace": "n", "name": name, "annotations": annotations},
            "spec": {"ingressClassName": "caravel", "rules": rules, "tls": tls}})
    }

    #[test]
    fn an_ingress_that_would_be_closed_or_redirected_blocks() {
        let (none, bare) = (json!([]), json!([{"hosts": ["a.test"]}]));
        let secret = json!([{"hosts": ["a.test"], "secretName": "s"}]);
        // Columns: the annotations, `tls`, and the repair's last word if the Ingress blocks.
        #[rustfmt::skip] // a table
        let cases = [
            (json!({}), &none, None),
            (json!({"ingress.caravel.io/auth-type": "basic"}), &none, Some("ingress.caravel.io/auth-type-")),
            (json!({}), &secret, None),
            (json!({}), &bare, Some("ingress.caravel.io/ssl-redirect=false")),
            (json!({SSL_REDIRECT: "false"}), &bare, None),
            (json!({SSL_REDIRECT: "true"}), &bare, None),
            (json!({"nginx.ingress.kubernetes.io/force-ssl-redirect": "true"}), &bare, None),
        ];
        for (annotations, tls, expected) in cases {
            let found = blockers(&[ingress("web", &annotations, tls)]);
            let prefix = "kubectl -n n annotate --overwrite ingress web ";
            let repair = found
                .first()
                .map(|(_, message)| message.split_once(prefix).unwrap().1);
            assert_eq!(repair, expected, "{annotations} {tls}");
        }
        // The redirect also applies to the host's other Ingresses.
        let accepted = ingress("web", &json!({SSL_REDIRECT: "true"}), &bare);
        let found = blockers(&[accepted, ingress("admin", &json!({}), &none)]);
        assert_eq!(found[0].0, "admin");
    }

    #[test]
    fn a_policy_that_would_block_the_proxy_blocks_until_it_is_patched() {
        let metadata =
            |name: &str| json!({"namespace": "n", "name": name, "labels": {"app": "web"}});
        let class = json!({"annotations": {"ingress.caravel.io/serve-traefik-class": "true"}, "name": "caravel"});
        let ports = json!([{"name": "http", "containerPort": 8080}]);
        let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
        let others = [
            ingress("web", &json!({}), &json!([])),
            json!({"kind": "IngressClass", "metadata": class, "spec": {"controller": "caravel.io/ingress"}}),
            json!({"kind": "Node", "spec": {"podCIDRs": ["10.42.1.0/24"]}, "status": {"addresses": addresses}}),
            json!({"kind": "Service", "metadata": metadata("web"),
                "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}}),
            json!({"kind": "Pod", "metadata": metadata("web"), "spec": {"containers": [{"ports": ports}]}}),
        ];
        let with_policy = |spec: &Value| {
            let policy = json!({"kind": "NetworkPolicy", "metadata": metadata("p"), "spec": spec});
            blockers(&[others.to_vec(), vec![policy]].concat())
        };
        let from = |peer: Value| json!({"ingress": [{"from": [peer]}]});
        let named = |name: &str| json!({"matchLabels": {"app.kubernetes.io/name": name}});
        #[rustfmt::skip] // a table
        let cases = [
            (json!({"policyTypes": ["Ingress"]}), true),
            (json!({"policyTypes": ["Egress"]}), false),
            (json!({"podSelector": {"matchLabels": {"app": "db"}}}), false),
            (json!({"ingress": [{}]}), false),
            (json!({"ingress": [{"ports": [{"port": 80}]}]}), true),
            (json!({"ingress": [{"ports": [{"port": "http"}]}]}), false),
            (json!({"ingress": [{"ports": [{"port": 8000, "endPort": 9000}]}]}), false),
            (from(json!({"podSelector": {}})), true),
            (from(json!({"namespaceSelector": {}})), false),
            (from(json!({"namespaceSelector": {}, "podSelector": named("traefik")})), false),
            (from(json!({"namespaceSelector": {}, "podSelector": named("ingress-nginx")})), true),
            (from(json!({"ipBlock": {"cidr": "192.0.2.0/24"}})), false),
            (from(json!({"ipBlock": {"cidr": "10.42.0.0/16"}})), false),
            (from(json!({"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.1/32"]}})), true),
        ];
        for (mut spec, blocks) in cases {
            let found = with_policy(&spec);
            assert_eq!(found.len(), usize::from(blocks), "{spec}");
            let Some((_, message)) = found.first() else {
                continue;
            };
            let (_, quoted) = message
                .split_once("networkpolicy p --type=json -p ")
                .unwrap();
            let patch: Value = serde_json::from_str(quoted.trim_matches('\'')).unwrap();
            let value = patch[0]["value"].clone();
            if patch[0]["path"] == "/spec/ingress/-" {
                spec["ingress"].as_array_mut().unwrap().push(value);
            } else {
                spec["ingress"] = value;
            }
            assert!(with_policy(&spec).is_empty(), "{spec}");
        }
    }
}
