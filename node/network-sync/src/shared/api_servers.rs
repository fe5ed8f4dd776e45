//! Finds the API servers' addresses in the EndpointSlice of `default/kubernetes`.

use std::net::SocketAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{ObjectRef, Store};

pub(crate) fn api_endpoints(slices: &Store<EndpointSlice>) -> Vec<SocketAddr> {
    let Some(slice) = slices.get(&ObjectRef::new("kubernetes").within("default")) else {
        return Vec::new();
    };
    let ips = || {
        let endpoints = slice.endpoints.iter().flatten();
        endpoints
            .flat_map(|endpoint| &endpoint.addresses)
            .filter_map(|address| address.parse().ok())
    };
    let ports = slice.ports.iter().flatten();
    ports
        .filter_map(|port| u16::try_from(port.port?).ok())
        .flat_map(|port| ips().map(move |ip| SocketAddr::new(ip, port)))
        .collect()
}
