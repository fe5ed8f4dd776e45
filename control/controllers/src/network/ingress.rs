//! The leader's part of the built-in Ingress controller: its IngressClass, and the addresses in the status of its Ingresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{Kind, ObjectName};
use caravel_ingress_rules::{CLASS, is_built_in, is_ours};
use caravel_net::{Family, Port, node};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::api::networking::v1::{
    Ingress, IngressClass, IngressClassSpec, IngressLoadBalancerIngress, IngressLoadBalancerStatus,
};

use crate::action::{Action, Plan};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, on};

pub const CONTROLLER: Controller = Controller {
    name: "ingress",
    identity: "ingress-controller",
    workers: 1,
    wakes: &[
        // There is always this namespace, so the first reconcile comes at the start.
        on::<Namespace>(|changed| Vec::from_iter((changed.meta().name == "default").then(key))),
        on::<IngressClass>(|_| vec![key()]),
        on::<Ingress>(|_| vec![key()]),
        on::<Node>(if_any_ingress),
    ],
    reconcile,
};

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// While the class has this annotation, it is the default exactly if there is no other class.
const AUTOMATIC: &str = "ingress.caravel.io/default-if-only-class";
const MAX_NODES: usize = 32;
pub(super) const PORTS: [Port; 2] = [Port::tcp(80), Port::tcp(443)];

fn key() -> ObjectName {
    ObjectName::cluster(CLASS)
}

fn if_any_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    let first = changed.cluster.list(&Ingress::row().prefix(None)).next();
    Vec::from_iter(first.map(|_| key()))
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (mut plan, is_enabled) = (Plan::nothing(), context.settings.ingress);
    let stored = cluster.get::<IngressClass>(&key())?;
    let Some(class) = stored
        .or_else(|| is_enabled.then(new_class))
        .filter(|it| is_built_in(it))
    else {
        return Ok(plan);
    };
    let addresses = if is_enabled {
        addresses(cluster)?
    } else {
        Vec::new()
    };
    let mut statuses = Vec::new();
    for ingress in cluster.all::<Ingress>(None) {
        statuses.extend(with_addresses(&*ingress?, &addresses));
    }
    if !is_enabled {
        statuses.push(Action::delete(&*class));
        return Ok(Plan::of(statuses));
    }
    let mut wanted = (*class).clone();
    if annotation(&class.metadata, AUTOMATIC) == Some("true") {
        let mut classes = cluster.list(&IngressClass::row().prefix(None));
        let is_only = classes.all(|entry| entry.meta.name == CLASS);
        let annotations = wanted.metadata.annotations.get_or_insert_default();
        annotations.insert(IS_DEFAULT.to_owned(), is_only.to_string());
    }
    if class.metadata.resource_version.is_none() {
        plan.push(Action::create(&wanted));
    } else if wanted != *class {
        plan.push(Action::update(&wanted));
    }
    plan.actions.extend(statuses);
    Ok(plan)
}

fn new_class() -> Arc<IngressClass> {
    let mut class = IngressClass::default();
    class.metadata.name = Some(CLASS.to_owned());
    class.metadata.annotations = Some([(AUTOMATIC.to_owned(), "true".to_owned())].into());
    class.spec = Some(IngressClassSpec {
        controller: Some(caravel_ingress_rules::CONTROLLER.to_owned()),
        parameters: None,
    });
    Arc::new(class)
}

/// Of the Ready nodes on which no other program has the ports.
fn addresses(cluster: &Cluster) -> Result<Vec<IngressLoadBalancerIngress>, Undecodable> {
    let (mut ips, mut nodes) = (BTreeSet::new(), 0);
    for one in cluster.all::<Node>(None) {
        let one = one?;
        let is_blocked = node::ports_in_use(&one).iter().any(|it| PORTS.contains(it));
        if node::is_ready(&one) && !is_blocked && nodes < MAX_NODES {
            nodes += 1;
            let families = Family::BOTH.into_iter();
            ips.extend(families.filter_map(|family| node::public_address(&one, family)));
        }
    }
    let entry = |ip: std::net::IpAddr| IngressLoadBalancerIngress {
        ip: Some(ip.to_string()),
        ..IngressLoadBalancerIngress::default()
    };
    Ok(ips.into_iter().map(entry).collect())
}

fn with_addresses(ingress: &Ingress, addresses: &[IngressLoadBalancerIngress]) -> Option<Action> {
    let balancer = ingress
        .status
        .as_ref()
        .and_then(|it| it.load_balancer.as_ref());
    let reported = balancer
        .and_then(|it| it.ingress.as_deref())
        .unwrap_or_default();
    (is_ours(ingress) && reported != addresses).then(|| {
        let mut ingress = ingress.clone();
        ingress.status.get_or_insert_default().load_balancer = Some(IngressLoadBalancerStatus {
            ingress: (!addresses.is_empty()).then(|| addresses.to_vec()),
        });
        Action::update_status(&ingress)
    })
}

#[cfg(test)]
mod tests {
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn the_class_yields_to_others_and_only_its_ingresses_get_addresses() {
        let class = |name: &str, controller: &str| {
            let annotations = format!(
                "{{{}: 'true', {}: 'true'}}",
                super::AUTOMATIC,
                super::IS_DEFAULT
            );
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {{name: {name}, annotations: {annotations}}}, spec: {{controller: {controller}}}}}"
            )
        };
        let ingress = |class: &str| {
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {class}, namespace: a}}, spec: {{ingressClassName: {class}}}}}"
            )
        };
        let node = |ready: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, status: {{addresses: [{{type: InternalIP, address: 192.0.2.1}}], conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
            )
        };
        let ours = || class("caravel", "caravel.io/ingress");
        for (enabled, objects, expected) in [
            (true, vec![], "create ingressclass caravel\n"),
            (true, vec![ours()], ""),
            (
                true,
                vec![ours(), class("nginx", "a/b")],
                "update ingressclass caravel\n",
            ),
            (
                true,
                vec![ours(), node("True"), ingress("caravel"), ingress("nginx")],
                "status ingress a/caravel\n",
            ),
            (true, vec![ours(), node("Unknown"), ingress("caravel")], ""),
            (
                true,
                vec![class("caravel", "a/b"), node("True"), ingress("caravel")],
                "",
            ),
            (false, vec![ours()], "delete ingressclass caravel\n"),
            (false, vec![node("True"), ingress("caravel")], ""),
        ] {
            let settings = Settings {
                ingress: enabled,
                ..Settings::default()
            };
            let snapshot = cluster(&objects).await.0.snapshot();
            let plan = decide(&super::CONTROLLER, &snapshot, "caravel", &settings);
            assert_eq!(plan.to_string(), expected, "{objects:?}");
        }
    }
}
