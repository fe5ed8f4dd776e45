//! Validates signer names, and decides which certificate requests the cluster's own signers accept.
//! Follows `pkg/apis/certificates/helpers.go`.
//!
//! The cluster CA signs approved requests. It also signs the certificates that identify
//! control-plane servers to each other and to nodes. A request must therefore never get a
//! certificate with a server's user name or group, whoever approves it.

use super::x509::Request;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The signers that the cluster CA signs for.
pub const BUILT_IN: [&str; 3] = [CLIENT, KUBELET_CLIENT, KUBELET_SERVING];

/// Upstream's limit for a signer name.
const MAX_NAME_BYTES: usize = 571;
const NODE_PREFIX: &str = "system:node:";
/// The user names and the group of servers start with this prefix.
const RESERVED_PREFIX: &str = "caravel:server";
/// Nodes accept this user as the API server.
const API_SERVER: &str = "system:kube-apiserver";

/// Why a built-in signer does not sign a request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(String);

/// Refuses a subject that would bypass authorization.
pub fn check_subject(signer: &str, request: &Request) -> Result<(), Refusal> {
    if request
        .organizations
        .iter()
        .any(|group| group == "system:masters")
    {
        return Err(Refusal(format!(
            "use of {signer} signer with system:masters group is not allowed"
        )));
    }
    let mut names = request.common_names.iter().chain(&request.organizations);
    match names.find(|name| name.starts_with(RESERVED_PREFIX) || *name == API_SERVER) {
        Some(name) => Err(Refusal(format!(
            "use of {signer} signer with {name:?} is not allowed: the name is reserved for servers"
        ))),
        None => Ok(()),
    }
}

/// Returns the node name in the request's common name, `system:node:<name>`.
pub fn node_name(request: &Request) -> Option<&str> {
    request.common_names.first()?.strip_prefix(NODE_PREFIX)
}

/// Checks that a built-in signer may sign the request.
pub fn check(signer: &str, request: &Request, usages: &[String]) -> Result<(), Refusal> {
    check_subject(signer, request)?;
    // Other programs trust this CA too. If a subject has several common names, or an attribute that
    // this code cannot parse, those programs might read an identity from the subject that was never
    // checked.
    if request.unreadable_subject || request.common_names.len() > 1 {
        return Err(Refusal(
            "the subject must have at most one common name, and only UTF-8 or ASCII attributes"
                .to_owned(),
        ));
    }
    let purpose = if signer == KUBELET_SERVING {
        "server auth"
    } else {
        "client auth"
    };
    let has = |usage: &str| usages.iter().any(|given| given == usage);
    if let Some(usage) = usages
        .iter()
        .find(|usage| ![purpose, "digital signature", "key encipherment"].contains(&usage.as_str()))
    {
        return Err(Refusal(format!(
            "invalid usage for signer {signer}: {usage}"
        )));
    }
    if !has(purpose) {
        return Err(Refusal(format!(
            "missing required usage for signer {signer}: {purpose}"
        )));
    }
    if signer == CLIENT {
        return Ok(());
    }
    let has_address = !request.dns_names.is_empty() || !request.ips.is_empty();
    let problem = if !has("digital signature") {
        "missing required usage: digital signature"
    } else if request.organizations != ["system:nodes"] {
        "subject organization is not system:nodes"
    } else if node_name(request).is_none_or(str::is_empty) {
        "subject common name does not begin with system:node:"
    } else if !request.emails.is_empty() || !request.uris.is_empty() {
        "Email and URI subjectAltNames are not allowed"
    } else if signer == KUBELET_SERVING && !has_address {
        "DNS or IP subjectAltName is required"
    } else if signer == KUBELET_CLIENT && has_address {
        "DNS and IP subjectAltNames are not allowed"
    } else {
        return Ok(());
    };
    Err(Refusal(problem.to_owned()))
}

pub(super) fn validate_name(errors: &mut ErrorList, signer: &str, at: &FieldPath) {
    let Some((domain, path)) = signer
        .split_once('/')
        .filter(|(_, path)| !path.contains('/'))
    else {
        // The closure rejects every name, so this reports either a missing or a malformed name.
        return errors.required_name(at, signer, |_| {
            vec![
                "must be a fully qualified domain and path of the form 'example.com/signer-name'"
                    .to_owned(),
            ]
        });
    };
    if signer.len() > MAX_NAME_BYTES {
        return errors.too_long(at, MAX_NAME_BYTES);
    }
    errors.report_problems(at, domain, names::dns_subdomain(domain));
    if !domain.contains('.') {
        errors.invalid(
            at,
            domain,
            "should be a domain with at least two segments separated by dots",
        );
    }
    errors.report_problems(
        at,
        path,
        path.split('.')
            .flat_map(names::dns_subdomain)
            .take(1)
            .collect(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_signer_signs_only_its_own_kind_of_certificate() {
        let (client, server) = (
            "digital signature,client auth",
            "digital signature,server auth",
        );
        // Columns: signer, common names, organizations, DNS names, usages, and a part of the error
        // (empty if the request may be signed).
        #[rustfmt::skip]
        let cases = [
            (CLIENT, "jane", "dev ops", "", "client auth", ""),
            (CLIENT, "jane", "", "", "client auth,server auth", "invalid usage"),
            (CLIENT, "jane", "", "", "client auth,cert sign", "invalid usage"),
            (CLIENT, "jane", "", "", "digital signature", "missing required usage"),
            (CLIENT, "jane", "dev system:masters", "", client, "system:masters group"),
            (CLIENT, "caravel:server:1", "", "", client, "reserved for servers"),
            (CLIENT, "jane", "caravel:servers", "", client, "reserved for servers"),
            (CLIENT, "system:kube-apiserver", "", "", client, "reserved for servers"),
            (CLIENT, "jane root", "", "", client, "one common name"),
            (KUBELET_CLIENT, "system:node:a", "system:nodes", "", client, ""),
            (KUBELET_CLIENT, "system:node:a", "system:nodes dev", "", client, "organization"),
            (KUBELET_CLIENT, "jane", "system:nodes", "", client, "common name"),
            (KUBELET_CLIENT, "system:node:a", "system:nodes", "a", client, "not allowed"),
            (KUBELET_SERVING, "system:node:a", "system:nodes", "a", server, ""),
            (KUBELET_SERVING, "system:node:a", "system:nodes", "", server, "is required"),
            (KUBELET_SERVING, "system:node:a", "system:nodes", "a", client, "invalid usage"),
        ];
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        for (signer, names, groups, dns, usages, expected) in cases {
            let request = Request {
                common_names: words(names),
                organizations: words(groups),
                dns_names: words(dns),
                ..Request::default()
            };
            let usages: Vec<_> = usages.split(',').map(str::to_owned).collect();
            let error = check(signer, &request, &usages)
                .err()
                .map_or_default(|refusal| refusal.0);
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{request:?}: {error}"
            );
        }
    }
}
