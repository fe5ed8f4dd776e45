//! Decides whether a caller with a node's certificate gets new certificates without a join token
//! (docs/adr/048).
//!
//! This is the only place that accepts an expired certificate, so that a node can return after it
//! was off for a long time. The expired certificate must be the latest one that the Node has used.

use caravel_auth::certificate::CERTIFICATE_EXPIRY;
use caravel_auth::validity::Validity;
use caravel_net::node::{is_alive, other_machine};
use k8s_openapi::api::core::v1::Node;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// A node is assumed to create its Node object within this time after its certificate was issued.
const MAX_REGISTRATION_DELAY: Duration = Duration::from_secs(86_400);

/// A request from a caller that presented a node's certificate.
pub(super) struct RenewalRequest<'a> {
    /// If the caller's certificate has expired, the period in which it was valid.
    pub expired: Option<Validity>,
    pub addresses: &'a [IpAddr],
    /// The boot ID of the caller's machine. Nodes of earlier releases send an empty one.
    pub boot_id: &'a str,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    #[error("its Node was deleted")]
    Deleted,
    #[error("its certificate has expired, and the Node has used a newer one since")]
    Superseded,
    #[error("its certificate has expired, and the Node is still running with a valid one")]
    InUse,
    #[error("it is running at {0}, and another machine has a copy of its identity")]
    Cloned(IpAddr),
}

impl Denial {
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Deleted | Self::Superseded => {
                "give the node a token from `caravel token create`, and restart it"
            }
            Self::InUse => "if this machine is the node, it returns by itself within a minute",
            Self::Cloned(_) => {
                "on the clone, delete tls in node-data-dir, and join with another node-name. A node that rebooted with a new address returns by itself"
            }
        }
    }
}

pub(super) fn check(request: &RenewalRequest<'_>, node: Option<&Node>) -> Result<(), Denial> {
    let node = node.ok_or(Denial::Deleted)?;
    if let Some(certificate) = &request.expired {
        check_is_last(certificate, node)?;
    }
    // The caller is a clone if the Node sends heartbeats from a machine with other addresses and
    // another boot ID. Without a boot ID, a clone cannot be told from a change of address.
    let has_boot_id = !request.boot_id.is_empty();
    match other_machine(node, request.addresses, request.boot_id) {
        Some(address) if is_alive(node) && has_boot_id => Err(Denial::Cloned(address)),
        _ => Ok(()),
    }
}

/// Checks that an expired certificate is the latest one that the Node has used. A Node reports its
/// certificate's expiry in the annotation `CERTIFICATE_EXPIRY`.
fn check_is_last(certificate: &Validity, node: &Node) -> Result<(), Denial> {
    let annotations = node.metadata.annotations.as_ref();
    let reported = annotations
        .and_then(|annotations| annotations.get(CERTIFICATE_EXPIRY)?.parse::<u64>().ok());
    match (reported, &node.metadata.creation_timestamp) {
        (Some(expiry), _) if certificate.expiry() >= expiry => Ok(()),
        (Some(_), _) => Err(Denial::Superseded),
        // Nodes of earlier releases do not set the annotation. If such a Node sends heartbeats, it
        // has a valid certificate, so the expired one is not its latest.
        (None, _) if is_alive(node) => Err(Denial::InUse),
        // Accept only a Node that is about as old as the certificate. A Node that was created much
        // later belongs to another machine that took the name.
        (None, Some(created))
            if SystemTime::from(created.0) <= certificate.issued() + MAX_REGISTRATION_DELAY =>
        {
            Ok(())
        }
        (None, _) => Err(Denial::Deleted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::certificate::{Ca, LEAF_VALIDITY, Profile};
    use serde_json::json;

    const OWN: &str = "192.0.2.1";
    /// The year in which the caller's certificate was issued.
    const ISSUE_YEAR: u32 = 1970;

    /// `created` is a year, and `reported` is the certificate expiry in the Node's annotation.
    fn node(ready: &str, created: u32, reported: Option<u64>) -> Node {
        let annotations = reported.map(|expiry| json!({CERTIFICATE_EXPIRY: expiry.to_string()}));
        let node = json!({
            "metadata": {"creationTimestamp": format!("{created}-01-01T00:00:09Z"), "annotations": annotations},
            "status": {
                "conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": OWN}],
                "nodeInfo": {"bootID": "first"},
            },
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn only_the_last_expired_certificate_of_an_existing_node_is_renewed() {
        let then = SystemTime::UNIX_EPOCH;
        let profile = Profile::Client {
            name: "a".into(),
            group: None,
        };
        let issued = Ca::create("ca", then)
            .unwrap()
            .issue(&profile, then, LEAF_VALIDITY);
        let request = RenewalRequest {
            expired: Validity::of_pem(&issued.unwrap().cert_pem),
            addresses: &[],
            boot_id: "second",
        };
        let expiry = LEAF_VALIDITY.as_secs();
        assert_eq!(check(&request, None), Err(Denial::Deleted));
        let running = node("True", ISSUE_YEAR, None);
        assert_eq!(check(&request, Some(&running)), Err(Denial::InUse));
        for (created, reported, expected) in [
            (ISSUE_YEAR, Some(expiry), Ok(())),
            (ISSUE_YEAR, Some(expiry - 1), Ok(())),
            (ISSUE_YEAR, Some(expiry + 1), Err(Denial::Superseded)),
            (ISSUE_YEAR, None, Ok(())),
            // The Node is much newer than the certificate, so it has replaced the caller's Node.
            (ISSUE_YEAR + 1, None, Err(Denial::Deleted)),
        ] {
            let node = node("Unknown", created, reported);
            assert_eq!(
                check(&request, Some(&node)),
                expected,
                "{created} {reported:?}"
            );
        }
    }

    #[test]
    fn a_clone_is_refused_and_a_machine_that_moved_is_not() {
        // The Node has the address `OWN` and the boot ID `first`. `ready` is the status of its
        // Ready condition, and `address` and `boot_id` are the caller's.
        for (ready, address, boot_id, allowed) in [
            // The machine has rebooted, has changed its address, or sends no boot ID.
            ("True", OWN, "second", true),
            ("True", "192.0.2.2", "first", true),
            ("True", "192.0.2.2", "", true),
            // Another machine sends heartbeats, whether or not it is ready.
            ("True", "192.0.2.2", "second", false),
            ("False", "192.0.2.2", "second", false),
            // The heartbeats have stopped, so the machine may have rebooted with a new address.
            ("Unknown", "192.0.2.2", "second", true),
        ] {
            let request = RenewalRequest {
                expired: None,
                addresses: &[address.parse().unwrap()],
                boot_id,
            };
            let result = check(&request, Some(&node(ready, ISSUE_YEAR, None)));
            assert_eq!(result.is_ok(), allowed, "{ready} {address} {boot_id}");
        }
    }
}
