//! Finds Ingresses whose IngressClass does not exist. An Ingress is not reported if Caravel's
//! built-in class is configured to serve that class name too.

use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use caravel_ingress_rules::{class_name, stands_in_for};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::ResourceExt as _;
use kube::api::ListParams;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);
const PAGE: u32 = 200;
/// The most missing classes that are reported.
const MAX_CLASSES: usize = 20;
/// The most characters of a class name that are shown. A name from the annotation
/// `kubernetes.io/ingress.class` can have any length.
const MAX_NAME: usize = 63;

/// For each missing class: the first Ingress that uses it, and the number of further ones.
#[derive(Default)]
struct MissingClasses(BTreeMap<String, (String, usize)>);

/// Returns nothing if the user may not list Ingresses and their classes. On a timeout, returns the
/// findings so far.
pub async fn findings(kubeconfig: &Kubeconfig) -> Vec<Finding> {
    let mut missing = MissingClasses::default();
    let scan = async {
        let client = connect::connect(&kubeconfig.config()).await?;
        let classes = Api::<IngressClass>::all(client.clone());
        let classes = classes.list(&ListParams::default()).await?.items;
        let ingresses = Api::<Ingress>::all(client);
        let mut params = ListParams::default().limit(PAGE);
        loop {
            let page = ingresses.list(&params).await?;
            missing.add(&page.items, &classes);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return anyhow::Ok(());
            }
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(scan)).await;
    missing.findings()
}

impl MissingClasses {
    fn add(&mut self, ingresses: &[Ingress], classes: &[IngressClass]) {
        for ingress in ingresses {
            let exists = |name: &str| {
                let mut all = classes.iter();
                all.any(|class| class.name_any() == name || stands_in_for(class, name))
            };
            let Some(class) = class_name(ingress).filter(|name| !exists(name)) else {
                continue;
            };
            let class: String = class.chars().take(MAX_NAME).collect();
            if let Some((_, more)) = self.0.get_mut(&class) {
                *more += 1;
            } else if self.0.len() < MAX_CLASSES {
                let namespace = ingress.namespace().unwrap_or_default();
                let first = format!("{namespace}/{}", ingress.name_any());
                self.0.insert(class, (first, 0));
            }
        }
    }

    /// The findings are only notices, because some controllers serve a class without an
    /// IngressClass object.
    fn findings(self) -> Vec<Finding> {
        let findings = self.0.into_iter().map(|(class, (first, more))| {
            let others = match more {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            Finding {
                severity: Severity::Notice,
                code: "ingress-class-missing",
                message: format!("there is no IngressClass {class:?}, so Ingress {first}{others} may not be served"),
                remedy: "set ingressClassName to a class that `kubectl get ingressclass` lists, or install that class's controller".to_owned(),
                subject: class,
            }
        });
        findings.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn each_missing_class_is_reported_once() {
        let ingress = |name: &str, class: Option<&str>| -> Ingress {
            let metadata = json!({"namespace": "shop", "name": name});
            from_value(json!({"metadata": metadata, "spec": {"ingressClassName": class}})).unwrap()
        };
        let classes = [from_value(json!({"metadata": {"name": "caravel"}})).unwrap()];
        let mut missing = MissingClasses::default();
        missing.add(
            &[ingress("a", Some("caravel")), ingress("b", None)],
            &classes,
        );
        missing.add(
            &[ingress("c", Some("traefik")), ingress("d", Some("traefik"))],
            &classes,
        );
        let messages = Vec::from_iter(
            missing
                .findings()
                .into_iter()
                .map(|finding| finding.message),
        );
        let expected =
            r#"there is no IngressClass "traefik", so Ingress shop/c and 1 more may not be served"#;
        assert_eq!(messages, [expected]);
    }
}
