//! Columns of Services, Endpoints, EndpointSlices, ServiceCIDRs and IPAddresses.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, labels, list_at, name, number_at, or_none, text_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("", "Service", &SERVICE),
    ("", "Endpoints", &ENDPOINTS),
    ("discovery.k8s.io", "EndpointSlice", &ENDPOINT_SLICE),
    ("networking.k8s.io", "ServiceCIDR", &SERVICE_CIDR),
    ("networking.k8s.io", "IPAddress", &IP_ADDRESS),
];

/// How many ports or endpoints are written out before `+ N more...`.
const MAX_SHOWN_ITEMS: usize = 3;

const SERVICE: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Type", "type determines how the Service is exposed."),
        Column::text(
            "Cluster-IP",
            "clusterIP is the IP address of the service and is usually assigned randomly.",
        ),
        Column::text(
            "External-IP",
            "externalIPs is a list of IP addresses for which nodes in the cluster will also accept traffic for this service.",
        ),
        Column::text(
            "Port(s)",
            "The list of ports that are exposed by this service.",
        ),
        AGE,
        Column::text(
            "Selector",
            "Route service traffic to pods with label keys and values matching this selector.",
        )
        .wide(),
    ],
    cells: |service, now| {
        vec![
            name(service),
            text_at(service, "spec.type").into(),
            or_none(text_at(service, "spec.clusterIP")),
            external_ip(service).into(),
            ports(service),
            age(service, now),
            labels(&service["spec"]["selector"]).into(),
        ]
    },
};

fn joined(values: &[Value]) -> String {
    values
        .iter()
        .filter_map(Value::as_str)
        .collect::<Vec<_>>()
        .join(",")
}

fn external_ip(service: &Value) -> String {
    let external_ips = joined(list_at(service, "spec.externalIPs"));
    match text_at(service, "spec.type") {
        "ExternalName" => text_at(service, "spec.externalName").to_owned(),
        "LoadBalancer" => {
            let addresses: Vec<&str> = list_at(service, "status.loadBalancer.ingress")
                .iter()
                .map(|ingress| {
                    if text_at(ingress, "ip").is_empty() {
                        text_at(ingress, "hostname")
                    } else {
                        text_at(ingress, "ip")
                    }
                })
                .chain(
                    list_at(service, "spec.externalIPs")
                        .iter()
                        .filter_map(Value::as_str),
                )
                .collect();
            if addresses.is_empty() {
                "<pending>".to_owned()
            } else {
                addresses.join(",")
            }
        }
        _ if external_ips.is_empty() => "<none>".to_owned(),
        _ => external_ips,
    }
}

fn ports(service: &Value) -> Value {
    let ports: Vec<String> = list_at(service, "spec.ports")
        .iter()
        .map(
            |port| match (number_at(port, "nodePort"), text_at(port, "protocol")) {
                (0, protocol) => format!("{}/{protocol}", number_at(port, "port")),
                (node_port, protocol) => {
                    format!("{}:{node_port}/{protocol}", number_at(port, "port"))
                }
            },
        )
        .collect();
    or_none(&ports.join(","))
}

/// Joins the first few items and counts the rest. Returns `if_empty` for an empty list.
fn abridged(all: &[String], if_empty: &str) -> Value {
    match all.len() {
        0 => if_empty.into(),
        count if count > MAX_SHOWN_ITEMS => format!(
            "{} + {} more...",
            all[..MAX_SHOWN_ITEMS].join(","),
            count - MAX_SHOWN_ITEMS
        )
        .into(),
        _ => all.join(",").into(),
    }
}

const ENDPOINTS: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Endpoints",
            "The set of all endpoints is the union of all subsets.",
        ),
        AGE,
    ],
    cells: |endpoints, now| {
        let mut all = Vec::new();
        for subset in list_at(endpoints, "subsets") {
            let addresses = || {
                list_at(subset, "addresses")
                    .iter()
                    .map(|address| text_at(address, "ip"))
            };
            if list_at(subset, "ports").is_empty() {
                all.extend(addresses().map(str::to_owned));
            }
            for port in list_at(subset, "ports") {
                all.extend(addresses().map(|ip| match ip.contains(':') {
                    true => format!("[{ip}]:{}", number_at(port, "port")),
                    false => format!("{ip}:{}", number_at(port, "port")),
                }));
            }
        }
        vec![
            name(endpoints),
            abridged(&all, "<none>"),
            age(endpoints, now),
        ]
    },
};

const ENDPOINT_SLICE: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "AddressType",
            "addressType specifies the type of address carried by this EndpointSlice.",
        ),
        Column::text(
            "Ports",
            "ports specifies the list of network ports exposed by each endpoint in this slice.",
        ),
        Column::text(
            "Endpoints",
            "endpoints is a list of unique endpoints in this slice.",
        ),
        AGE,
    ],
    cells: |slice, now| {
        let ports: Vec<String> = list_at(slice, "ports")
            .iter()
            .map(|port| {
                port["port"]
                    .as_i64()
                    .map_or_else(|| "*".to_owned(), |port| port.to_string())
            })
            .collect();
        let addresses: Vec<String> = list_at(slice, "endpoints")
            .iter()
            .flat_map(|endpoint| list_at(endpoint, "addresses"))
            .filter_map(|address| address.as_str().map(str::to_owned))
            .collect();
        vec![
            name(slice),
            text_at(slice, "addressType").into(),
            abridged(&ports, "<unset>"),
            abridged(&addresses, "<unset>"),
            age(slice, now),
        ]
    },
};

const SERVICE_CIDR: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "CIDRs",
            "CIDRs defines the IP blocks in CIDR notation from which to assign service cluster IPs.",
        ),
        AGE,
    ],
    cells: |cidr, now| {
        vec![
            name(cidr),
            joined(list_at(cidr, "spec.cidrs")).into(),
            age(cidr, now),
        ]
    },
};

const IP_ADDRESS: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "ParentRef",
            "ParentRef references the resource that an IPAddress is attached to.",
        ),
    ],
    cells: |address, _| {
        let parent = &address["spec"]["parentRef"];
        let resource = match text_at(parent, "group") {
            "" => text_at(parent, "resource").to_owned(),
            group => format!("{}.{group}", text_at(parent, "resource")),
        };
        let parts = [
            resource.as_str(),
            text_at(parent, "namespace"),
            text_at(parent, "name"),
        ];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        vec![name(address), or_none(&parts.join("/"))]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn services_and_endpoints_are_printed_as_upstream() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let metadata = json!({"name": "s", "creationTimestamp": "2026-01-01T00:00:00Z"});
        for (printer, object, expected) in [
            (
                SERVICE,
                json!({"metadata": metadata, "spec": {"type": "NodePort", "clusterIP": "10.0.0.1", "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}], "selector": {"a": "b"}}}),
                json!([
                    "s",
                    "NodePort",
                    "10.0.0.1",
                    "<none>",
                    "80:30080/TCP,53/UDP",
                    "60s",
                    "a=b"
                ]),
            ),
            (
                SERVICE,
                json!({"metadata": metadata, "spec": {"type": "ExternalName", "externalName": "x.y"}}),
                json!([
                    "s",
                    "ExternalName",
                    "<none>",
                    "x.y",
                    "<none>",
                    "60s",
                    "<none>"
                ]),
            ),
            (
                SERVICE,
                json!({"metadata": metadata, "spec": {"type": "LoadBalancer", "clusterIP": "10.0.0.1"}}),
                json!([
                    "s",
                    "LoadBalancer",
                    "10.0.0.1",
                    "<pending>",
                    "<none>",
                    "60s",
                    "<none>"
                ]),
            ),
            (
                ENDPOINTS,
                json!({"metadata": metadata, "subsets": [{"addresses": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.2"}], "ports": [{"port": 80}, {"port": 81}]}]}),
                json!(["s", "1.1.1.1:80,1.1.1.2:80,1.1.1.1:81 + 1 more...", "60s"]),
            ),
            (
                ENDPOINTS,
                json!({"metadata": metadata}),
                json!(["s", "<none>", "60s"]),
            ),
            (
                ENDPOINT_SLICE,
                json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["1.1.1.1"]}]}),
                json!(["s", "IPv4", "80", "1.1.1.1", "60s"]),
            ),
            (
                IP_ADDRESS,
                json!({"metadata": metadata, "spec": {"parentRef": {"group": "", "resource": "services", "namespace": "a", "name": "b"}}}),
                json!(["s", "services/a/b"]),
            ),
        ] {
            assert_eq!(Value::from((printer.cells)(&object, now)), expected);
        }
    }
}
