//! Finds the Ingresses whose behaviour changes in release 0.4.0 because of another Ingress with the
//! same namespace and host. That release applies the annotations of ingress-nginx, and some of them
//! affect a whole host.
//!
//! An *access rule* is an annotation that restricts access. For example, the Ingresses `admin` and
//! `shop` share a host, and `admin` has the access rule `auth-tls-secret`, which Caravel's Ingress
//! proxy cannot enforce. The proxy then denies all requests for the host. So `shop` is reported,
//! although it has no annotation itself.

use caravel_ingress_rules::{Options, is_recorded_as_ours};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

use super::discovery::{items, text};

/// How an Ingress's annotations affect the other Ingresses of its host, strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    /// The Ingress has an access rule for the whole host that the proxy cannot enforce, so every
    /// request for the host gets 403.
    DeniesAll,
    /// The annotations may apply to requests that another Ingress has served so far.
    MayReroute,
    None,
}

/// Maps each (namespace, host) to the effects and names of its Ingresses, the strongest effect
/// first.
#[derive(Default)]
pub struct IngressHosts(BTreeMap<(String, String), BTreeSet<(Effect, String)>>);

impl IngressHosts {
    /// Records an Ingress. `subject` is the name by which the report refers to it.
    pub fn add(&mut self, subject: &str, object: &Value) {
        // `is_recorded_as_ours` selects the Ingresses that the built-in controller serves.
        let Some(ingress) = caravel_codec::from_value(object)
            .ok()
            .filter(is_recorded_as_ours)
        else {
            return;
        };
        let namespace = text(object, "/metadata/namespace");
        let annotations = ingress.metadata.annotations.unwrap_or_default();
        // `closes_hosts` means that the access rule denies the whole host. On a canary, annotations
        // for the whole host are ignored.
        let effect = match Options::of_other_controllers(namespace, &annotations) {
            options if options.closes_hosts && options.canary().is_none() => Effect::DeniesAll,
            options if options == Options::default() => Effect::None,
            _ => Effect::MayReroute,
        };
        let rules = &object["spec"]["rules"];
        let hosts = items(rules).map(|rule| text(rule, "/host"));
        // An Ingress without rules, like a rule without a host, applies to every host.
        let has_no_rules = rules[0].is_null();
        let implied_host = has_no_rules.then_some("*");
        for host in hosts.chain(implied_host) {
            let host = if host.is_empty() { "*" } else { host };
            let ingresses = self.0.entry((namespace.to_owned(), host.to_owned()));
            ingresses.or_default().insert((effect, subject.to_owned()));
        }
    }

    /// Returns each affected Ingress with a message. The Ingresses that themselves have the host's
    /// strongest effect are left out, because another check already reports their annotations.
    pub fn changes(&self) -> Vec<(&str, String)> {
        let mut changes = Vec::new();
        for ((_, host), ingresses) in &self.0 {
            let Some((strongest, cause)) = ingresses.first() else {
                continue;
            };
            let message = if *strongest == Effect::DeniesAll {
                format!(
                    "{cause} has an access rule for all of host {host} that the proxy cannot enforce, so every request there gets 403"
                )
            } else {
                format!(
                    "the annotations of {cause} take effect, and may apply to some of its requests for host {host}"
                )
            };
            let affected = ingresses.iter().filter(|(effect, _)| effect != strongest);
            changes.extend(affected.map(|(_, subject)| (subject.as_str(), message.clone())));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn annotations_affect_the_same_namespace_and_host() {
        let mut hosts = IngressHosts::default();
        // `auth-tls-secret` denies the whole host, `rewrite-target` may reroute requests, and
        // `proxy-buffer-size` has no effect.
        for (name, namespace, host, annotation) in [
            ("admin", "n", "a", "auth-tls-secret"),
            ("closed", "n", "a", "proxy-buffer-size"),
            ("guest", "m", "a", "proxy-buffer-size"),
            ("rewrites", "n", "b", "rewrite-target"),
            ("rerouted", "n", "b", "proxy-buffer-size"),
            ("alone", "n", "c", "proxy-buffer-size"),
        ] {
            let annotations = json!({format!("nginx.ingress.kubernetes.io/{annotation}"): "/"});
            let metadata = json!({"namespace": namespace, "annotations": annotations});
            let spec = json!({"ingressClassName": "caravel", "rules": [{"host": host}]});
            hosts.add(name, &json!({"metadata": metadata, "spec": spec}));
        }
        let found = hosts
            .changes()
            .into_iter()
            .map(|(name, message)| (name, message.contains("403")));
        // `guest` is in another namespace, and `alone` shares its host with no other Ingress.
        assert_eq!(
            Vec::from_iter(found),
            [("closed", true), ("rerouted", false)]
        );
    }
}
