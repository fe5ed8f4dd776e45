//! Reconciles GatewayClasses: creates the built-in class once the GatewayClass CRD exists, and
//! accepts every class that names this controller. `context.settings.ingress` is false if the
//! built-in proxy is disabled.

use caravel_api::ObjectName;
use caravel_ingress_rules::CLASS;
use serde_json::{Value, json};

use super::condition::{self, Condition, problem};
use super::object::{CONTROLLER_NAME, Kind, Object};
use super::spec;
use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Action, Plan};

/// The supported features, by their names in upstream's conformance suite, which tests exactly
/// the listed features. The CRD requires the list to be sorted.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty \
    GatewayBackendClientCertificate GatewayFrontendClientCertificateValidation GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayInfrastructurePropagation GatewayPort8080 GatewayStaticAddresses HTTPRoute \
    HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C \
    HTTPRouteBackendProtocolWebSocket HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS \
    HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteNamedRouteRule HTTPRouteParentRefPort \
    HTTPRoutePathRedirect HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification \
    HTTPRouteSchemeRedirect ReferenceGrant TLSRoute TLSRouteModeMixed TLSRouteModeTerminate";

/// The Gateway with this name, if its class is accepted and belongs to this controller.
pub fn own_gateway(
    cluster: &Cluster,
    name: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Option<Object<spec::Gateway>> {
    let gateway = Object::<spec::Gateway>::get(cluster, Kind::Gateway, name)?;
    let class = ObjectName::cluster(&gateway.spec.gateway_class_name);
    let class = Object::<spec::Class>::get(cluster, Kind::GatewayClass, &class)?.spec;
    let is_own = class.controller_name == CONTROLLER_NAME && class.parameters_ref.is_none();
    (is_own && context.settings.ingress).then_some(gateway)
}

pub fn reconcile(cluster: &Cluster, name: &ObjectName, context: &ReconcileContext<'_>) -> Plan {
    let action = match Object::<spec::Class>::get(cluster, Kind::GatewayClass, name) {
        Some(class) if class.spec.controller_name == CONTROLLER_NAME => {
            update_status(cluster, &class, context)
        }
        None if name.name == CLASS && context.settings.ingress => create(cluster),
        _ => None,
    };
    Plan::of(Vec::from_iter(action))
}

fn create(cluster: &Cluster) -> Option<Action> {
    let resource_type = Kind::GatewayClass.resource_type(cluster)?;
    let crd = resource_type.group_resource();
    let is_crd_terminating = cluster
        .catalog()
        .definition(&crd)?
        .metadata
        .deletion_timestamp
        .is_some();
    let object = json!({
        "apiVersion": resource_type.api_version(),
        "kind": Kind::GatewayClass.name(),
        "metadata": {"name": CLASS},
        "spec": {"controllerName": CONTROLLER_NAME, "description": "Caravel's built-in proxy"},
    });
    (!is_crd_terminating).then_some(Action::Create {
        resource_type,
        namespace: String::new(),
        object: object.into(),
        events: None,
    })
}

fn update_status(
    cluster: &Cluster,
    class: &Object<spec::Class>,
    context: &ReconcileContext<'_>,
) -> Option<Action> {
    let refusal = if context.settings.ingress {
        let parameters = class.spec.parameters_ref.as_ref();
        parameters.map(|_| problem("InvalidParameters", "this controller takes no parameters"))
    } else {
        Some(problem(
            "Unsupported",
            "the servers have `disable: [ingress]`",
        ))
    };
    let accepted = [Condition::true_unless("Accepted", refusal.as_ref())];
    let conditions = condition::render(&accepted, class.status(), &class.meta, context.now);
    // A missing `supportedFeatures` must not trigger a write: CRDs before Gateway API 1.4 prune
    // that field, so the writes would never stop. The conditions are therefore compared alone.
    // `action` is `None` if they are already stored.
    let mut action = class.update_status(
        cluster,
        Kind::GatewayClass,
        json!({"conditions": conditions}),
    );
    let features = Value::from_iter(
        FEATURES
            .split_whitespace()
            .map(|name| json!({"name": name})),
    );
    let stored = &class.status()["supportedFeatures"];
    let has_outdated_features = !stored.is_null() && *stored != features;
    if action.is_some() || has_outdated_features {
        let status = json!({"conditions": conditions, "supportedFeatures": features});
        action = class.update_status(cluster, Kind::GatewayClass, status);
    }
    action
}
