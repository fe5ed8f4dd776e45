//! Maintains the EndpointSlices of a Service whose endpoints are the nodes' built-in proxies, such
//! as the Service of a Gateway.

use std::net::IpAddr;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_net::{Family, SERVICE_NAME_LABEL};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::cluster::Cluster;
use crate::engine::writes::action::Action;

/// The maximum number of nodes that are listed as endpoints. The same limit applies to the nodes in
/// a LoadBalancer Service's status.
pub const MAX_NODES: usize = 32;

pub struct Proxies<'a> {
    /// The value of the label `endpointslice.kubernetes.io/managed-by`.
    pub manager: &'a str,
    /// Maps a port of the Service to the port on which the proxies listen for it.
    pub port: fn(&ServicePort) -> Option<i32>,
    /// The names and internal addresses of the proxies' nodes.
    pub nodes: Vec<(&'a str, &'a [IpAddr])>,
}

impl Proxies<'_> {
    /// Returns the writes that create or correct one EndpointSlice for each IP family of the
    /// Service. The Service must already exist, because the slices refer to its UID.
    pub fn slices(&self, cluster: &Cluster, service: &Service) -> Result<Vec<Action>, Undecodable> {
        let families = caravel_net::balancer::families(service).into_iter();
        let actions = families.map(|family| self.slice(cluster, service, family));
        actions.filter_map(Result::transpose).collect()
    }

    fn slice(
        &self,
        cluster: &Cluster,
        service: &Service,
        family: Family,
    ) -> Result<Option<Action>, Undecodable> {
        let owner = &service.metadata;
        let name = format!("{}-{}", owner.name(), family.name().to_ascii_lowercase());
        let stored = cluster.get::<EndpointSlice>(&ObjectName::new(owner.namespace(), &name))?;
        let mut slice = stored.as_deref().cloned().unwrap_or_default();
        let metadata = &mut slice.metadata;
        (metadata.namespace, metadata.name) = (owner.namespace.clone(), Some(name));
        let labels = [
            (SERVICE_NAME_LABEL, owner.name()),
            ("endpointslice.kubernetes.io/managed-by", self.manager),
        ];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        metadata.labels.get_or_insert_default().extend(labels);
        set_controller(metadata, "v1", "Service", owner.name(), owner.uid());
        slice.address_type = family.name().to_owned();
        let ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
        let ports = ports.map(|port| EndpointPort {
            name: port.name.clone(),
            port: (self.port)(port),
            protocol: Some("TCP".to_owned()),
            app_protocol: None,
        });
        slice.ports = Some(ports.collect());
        let endpoints = self.endpoints(family);
        if slice.endpoints.as_deref().unwrap_or_default() != endpoints {
            slice.endpoints = Some(endpoints);
        }
        Ok(match stored {
            None => Some(Action::create(&slice)),
            Some(stored) => (*stored != slice).then(|| Action::update(&slice)),
        })
    }

    fn endpoints(&self, family: Family) -> Vec<Endpoint> {
        let endpoint = |(name, addresses): &(&str, &[IpAddr])| {
            Some(Endpoint {
                addresses: vec![family.find(addresses.iter().copied())?.to_string()],
                node_name: Some((*name).to_owned()),
                conditions: Some(EndpointConditions {
                    ready: Some(true),
                    ..EndpointConditions::default()
                }),
                ..Endpoint::default()
            })
        };
        self.nodes.iter().filter_map(endpoint).collect()
    }
}

/// Sets the controller's owner reference in `metadata`. It replaces any other controller, and keeps
/// the remaining owners.
pub fn set_controller(
    metadata: &mut ObjectMeta,
    api_version: &str,
    kind: &str,
    name: &str,
    uid: &str,
) {
    let owners = metadata.owner_references.get_or_insert_default();
    // Remove other controllers, and any reference to the new controller that lacks the flag.
    owners.retain(|owner| {
        let is_controller = owner.controller == Some(true);
        if owner.uid == uid {
            is_controller
        } else {
            !is_controller
        }
    });
    if owners.iter().all(|owner| owner.uid != uid) {
        owners.push(OwnerReference {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            controller: Some(true),
            block_owner_deletion: None,
        });
    }
}
