//! Signs CertificateSigningRequests with the cluster CA.
//!
//! Clients also trust this CA when they connect to the API server. A kubelet serving certificate
//! must therefore never have the name or address of a server, a Service or another node. The same
//! rule applies when a node joins, so this module reuses the join's check, `claims::granted`. It
//! takes a *claim*, a name and addresses, and returns the addresses that a node may have.

use super::JoinService;
use super::claims::{self, Claim, InUse};
use caravel_api::{clock, names};
use caravel_apiserver::ApiServer;
use caravel_auth::Attributes;
use caravel_auth::certificate::Approved;
use caravel_controllers::certificates::Issuer;
use caravel_registry::certificates::signers;
use caravel_registry::certificates::x509::Request;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// A CertificateSigningRequest does not say from which address it was sent, or which addresses the
/// node has on its interfaces. So the join's exceptions for such proofs never apply here.
const UNKNOWN_SOURCE: Option<IpAddr> = None;

pub(crate) struct ClusterIssuer {
    pub join: JoinService,
    pub api: Arc<ApiServer>,
}

impl Issuer for ClusterIssuer {
    fn sign(
        &self,
        request: &Request,
        usages: &[String],
        lifetime: Duration,
    ) -> Result<String, String> {
        if !crate::authority::clocks::knows_date() {
            return Err("no server's clock is set: set them, and create a new request".into());
        }
        let has = |usage: &str| usages.iter().any(|given| given == usage);
        let approved = Approved {
            subject: &request.subject,
            public_key: &request.public_key,
            dns_names: &request.dns_names,
            ips: &request.ips,
            emails: &request.emails,
            uris: &request.uris,
            serves: has("server auth"),
            key_encipherment: has("key encipherment"),
        };
        if approved.serves {
            let in_use = self
                .join
                .names_in_use(UNKNOWN_SOURCE, &request.dns_names, &request.ips);
            check_subject_alt_names(request, &in_use)?;
        }
        let signed = self
            .join
            .authority
            .sign_approved(&approved, clock::trusted(), lifetime);
        signed.map_err(|error| error.to_string())
    }

    /// Whether the authorizer allows a request with these attributes.
    fn allows(&self, attributes: &Attributes<'_>) -> bool {
        self.api.allows(attributes)
    }

    /// Whether a new node may not take this name, because it is invalid, reserved or a server's.
    fn reserves(&self, node: &str) -> bool {
        let claim = Claim {
            node,
            addresses: &[],
            is_on_own_interface: false,
            from: UNKNOWN_SOURCE,
            has_valid_certificate: false,
        };
        // No requested names or addresses are passed to `names_in_use`, so Ready nodes that are not
        // servers are left out, and their names do not count as reserved.
        !is_dns_subdomain(node)
            || claims::granted(&claim, &self.join.names_in_use(UNKNOWN_SOURCE, &[], &[])).is_err()
    }
}

fn is_dns_subdomain(name: &str) -> bool {
    let problems = names::dns_subdomain(name);
    problems.is_empty()
}

/// Checks that each DNS name and IP of a serving certificate may be used by the requesting node.
fn check_subject_alt_names(request: &Request, in_use: &InUse) -> Result<(), String> {
    let node = signers::node_name(request).unwrap_or_default();
    // Returns the addresses that a joining node would be granted, or `None` for a refusal.
    let try_claim = |name, addresses| {
        let claim = Claim {
            node: name,
            addresses,
            is_on_own_interface: false,
            from: UNKNOWN_SOURCE,
            // The node has proved only that its own name belongs to it.
            has_valid_certificate: name == node,
        };
        claims::granted(&claim, in_use).ok()
    };
    let refused = |name: &dyn std::fmt::Display| {
        format!(
            "subjectAltName {name} is not node {node:?}'s own: it is invalid or reserved, or belongs to a server, a Service or another node"
        )
    };
    for name in &request.dns_names {
        if !is_dns_subdomain(name) || try_claim(name, &[]).is_none() {
            return Err(refused(name));
        }
    }
    for ip in &request.ips {
        let is_other_nodes_external_ip = (in_use.node_external_ips.iter())
            .any(|(other, all)| other != node && all.contains(&ip.to_canonical()));
        if is_other_nodes_external_ip {
            return Err(refused(ip));
        }
        // A claim of a loopback address succeeds, but grants nothing. Here that is a refusal too.
        let granted = try_claim(node, std::slice::from_ref(ip));
        if granted.is_none_or(|addresses| addresses.is_empty()) {
            return Err(refused(ip));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serving_certificate_may_have_only_its_own_nodes_names_and_addresses() {
        let ip = |text: &str| text.parse().unwrap();
        let in_use = InUse {
            server_names: vec!["api.example.com".into()],
            server_internal_ips: vec![ip("192.0.2.1")],
            networks: vec!["10.43.0.0/16".parse().unwrap()],
            domain: "cluster.local".into(),
            node_internal_ips: vec![
                ("a".into(), vec![ip("192.0.2.2")]),
                ("b".into(), vec![ip("192.0.2.3")]),
            ],
            server_external_ips: vec![ip("192.0.2.4")],
            node_external_ips: vec![("b".into(), vec![ip("192.0.2.5")])],
        };
        // The node `a` requests a certificate for each of these names and addresses.
        let own = "a a.example.com 192.0.2.2 192.0.2.9";
        let foreign = "b api.example.com API.example.com *.example.com localhost kubernetes.default.svc kubernetes.default.svc. \
            server-1.peer.caravel.internal 192.0.2.1 ::ffff:192.0.2.1 192.0.2.3 192.0.2.4 192.0.2.5 10.43.0.1 127.0.0.1";
        for (names, allowed) in [(own, true), (foreign, false)] {
            for name in names.split(' ') {
                let mut request = Request {
                    common_names: vec!["system:node:a".into()],
                    ..Request::default()
                };
                match name.parse() {
                    Ok(ip) => request.ips.push(ip),
                    Err(_) => request.dns_names.push(name.into()),
                }
                assert_eq!(
                    check_subject_alt_names(&request, &in_use).is_ok(),
                    allowed,
                    "{name}"
                );
            }
        }
    }
}
