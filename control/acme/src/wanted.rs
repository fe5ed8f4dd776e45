//! Computes the ACME certificates that a namespace needs ([`collect`]). This module does no I/O.
//!
//! A *requester* is an Ingress or a Gateway that requests certificates. The namespace gets one
//! certificate for each Secret that its requesters name, with only the hosts that it owns. For
//! example, an Ingress lists `a.test` and `b.test` for the Secret `tls`, but another namespace owns
//! `b.test`. The certificate then has only `a.test`, and the Ingress gets a warning Event.
//!
//! A *frontend* is the proxy that serves a host's HTTP-01 challenge: the Ingress proxy, or that of
//! one Gateway.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::field::abbreviated;
use caravel_api::names;
use caravel_controllers::EventRecord;
use caravel_controllers::network::acme_request::{Requester, Unreachable};
use caravel_ingress_rules::MAX_SECRETS_OF_NAMESPACE;
use caravel_ingress_rules::acme::Frontend;
use caravel_ingress_rules::acme::reason::{INVALID, NOT_OWNED, PENDING, WILDCARD};
use k8s_openapi::api::core::v1::ObjectReference;

use crate::context::{IDENTITY, digest};

pub const MAX_HOSTS_OF_NAMESPACE: usize = 2048;
/// Limits both the frontends of one host, and the requesters that get one certificate's Events.
const MAX_FRONTENDS_OR_REQUESTERS: usize = 4;
const MAX_EVENTS_PER_OBJECT: usize = 8;

/// A certificate that the namespace needs.
#[derive(Clone, Debug, Default)]
pub struct WantedCertificate {
    pub secret: String,
    /// The certificate's hosts, each with the frontends that serve its challenge.
    pub hosts: BTreeMap<String, BTreeSet<Frontend>>,
    /// If one of the hosts has no frontend, the reason for that.
    pub no_frontend_reason: &'static str,
    /// The requesters that get the Events about this certificate.
    pub requesters: Vec<ObjectReference>,
    /// A digest of the requesters' retry annotations. A user changes such an annotation to retry a
    /// failed order at once.
    pub retry_digest: String,
}

impl WantedCertificate {
    pub fn hosts_digest(&self) -> String {
        digest(self.hosts.keys())
    }

    pub fn events(&self, is_warning: bool, reason: &str, message: &str) -> Vec<EventRecord> {
        let message = format!("Secret {}: {message}", self.secret);
        let event = |object: &ObjectReference| EventRecord {
            warning: is_warning,
            ..EventRecord::normal(object.clone(), IDENTITY, reason, &message)
        };
        self.requesters.iter().map(event).collect()
    }

    fn add(&mut self, host: &str, requester: &Requester) {
        let frontends = self.hosts.entry(host.to_owned()).or_default();
        match &requester.frontend {
            Ok(frontend) if frontends.len() < MAX_FRONTENDS_OR_REQUESTERS => {
                frontends.insert(frontend.clone());
            }
            Ok(_) => {}
            &Err(Unreachable(reason)) => self.no_frontend_reason = reason,
        }
        if !self.requesters.contains(&requester.object)
            && self.requesters.len() < MAX_FRONTENDS_OR_REQUESTERS
        {
            self.requesters.push(requester.object.clone());
            self.retry_digest = digest([&self.retry_digest, &requester.retry]);
        }
    }
}

/// The owner of a host, relative to the namespace that is being reconciled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Nobody,
    Own,
    Other,
}

/// The owner of one host by each of three criteria. `ownership_problem` decides between them.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    /// The owner according to the Ingress routing table.
    pub ingress: Owner,
    /// The owner of a Gateway listener or route that named the host before any Ingress did.
    pub gateway_before_ingress: Owner,
    /// The namespace that has *proved* the host, by passing the CA's validation, and that still
    /// requests it.
    pub proved_by: Owner,
}

/// Returns the wanted certificates, and Events about invalid requests. A host that the namespace
/// does not own is left out, so that the certificate is still renewed for its other hosts.
/// `max_hosts` is the limit for one certificate.
pub fn collect(
    requesters: &[Requester],
    max_hosts: usize,
    ownership: impl Fn(&str) -> Ownership,
) -> (Vec<WantedCertificate>, Vec<EventRecord>) {
    let mut collector = Collector {
        by_secret: BTreeMap::new(),
        hosts_left: MAX_HOSTS_OF_NAMESPACE,
        max_hosts,
    };
    let mut events = Vec::new();
    for requester in requesters {
        let object = || requester.object.clone();
        if let Some(why) = &requester.refusal {
            events.push(EventRecord::warning(object(), IDENTITY, INVALID, why));
            continue;
        }
        if !requester.is_served {
            let why = "it gets certificates once the built-in proxy serves it: check its class";
            events.push(EventRecord::normal(object(), IDENTITY, PENDING, why));
            continue;
        }
        let mut problems = collector.add_hosts(requester, &ownership);
        problems.dedup();
        for (reason, why) in problems.into_iter().take(MAX_EVENTS_PER_OBJECT) {
            events.push(EventRecord::warning(object(), IDENTITY, reason, why));
        }
    }
    (collector.by_secret.into_values().collect(), events)
}

/// Returns the hosts that the requesters name, including hosts that cannot get a certificate now.
/// The namespace stays the owner of a host that it has proved while the host is in this set.
pub fn requested_hosts(requesters: &[Requester]) -> BTreeSet<&str> {
    let mut all = Vec::from_iter(requesters);
    // `collect` counts only the hosts of valid requesters against `MAX_HOSTS_OF_NAMESPACE`. Put
    // those first, so that the same limit here keeps every host that gets a certificate.
    all.sort_by_key(|requester| {
        let is_valid = requester.refusal.is_none() && requester.is_served;
        if is_valid { 0 } else { 1 }
    });
    let secrets = all.into_iter().flat_map(|requester| &requester.secrets);
    let hosts = secrets.flat_map(|(_, hosts)| hosts).map(String::as_str);
    hosts.take(MAX_HOSTS_OF_NAMESPACE).collect()
}

/// An Event's reason and message.
type Problem = (&'static str, String);

/// The certificates that [`collect`] has found so far.
struct Collector<'a> {
    by_secret: BTreeMap<&'a str, WantedCertificate>,
    /// How many more hosts the namespace may request. Hosts that are left out count too.
    hosts_left: usize,
    /// The limit for one certificate.
    max_hosts: usize,
}

impl<'a> Collector<'a> {
    /// Adds the requester's hosts to their certificates, and returns the requester's problems. A
    /// host with a problem is left out, and only its first problem is returned.
    fn add_hosts(
        &mut self,
        requester: &'a Requester,
        ownership: &impl Fn(&str) -> Ownership,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for message in &requester.problems {
            problems.push((INVALID, message.clone()));
        }
        for (secret, hosts) in &requester.secrets {
            for host in hosts {
                if let Some(problem) = self.namespace_limit_problem(secret) {
                    problems.push(problem);
                    return problems;
                }
                self.hosts_left -= 1;
                let problem = name_problem(secret, host)
                    .or_else(|| self.certificate_limit_problem(secret, host))
                    .or_else(|| ownership_problem(requester, host, ownership(host)));
                if let Some(problem) = problem {
                    problems.push(problem);
                    continue;
                }
                let wanted = self.by_secret.entry(secret.as_str()).or_default();
                wanted.secret.clone_from(secret);
                wanted.add(host, requester);
            }
        }
        problems
    }

    fn namespace_limit_problem(&self, secret: &str) -> Option<Problem> {
        let has_room_for_secret =
            self.by_secret.contains_key(secret) || self.by_secret.len() < MAX_SECRETS_OF_NAMESPACE;
        if self.hosts_left > 0 && has_room_for_secret {
            return None;
        }
        let why = format!(
            "a namespace gets certificates for at most {MAX_HOSTS_OF_NAMESPACE} hosts, in {MAX_SECRETS_OF_NAMESPACE} Secrets"
        );
        Some((INVALID, why))
    }

    fn certificate_limit_problem(&self, secret: &str, host: &str) -> Option<Problem> {
        let hosts = &self.by_secret.get(secret)?.hosts;
        let max_hosts = self.max_hosts;
        if hosts.len() < max_hosts || hosts.contains_key(host) {
            return None;
        }
        let why = format!("Secret {secret}: a certificate has at most {max_hosts} hosts");
        Some((INVALID, why))
    }
}

fn name_problem(secret: &str, host: &str) -> Option<Problem> {
    let shown = abbreviated(host);
    if host.starts_with("*.") {
        let why =
            "HTTP-01 cannot validate a wildcard. List each host, or use cert-manager with DNS-01";
        Some((WILDCARD, format!("{shown}: {why}")))
    } else if !names::dns_subdomain(host).is_empty() {
        Some((INVALID, format!("{shown:?} is not a DNS name")))
    } else if !names::dns_subdomain(secret).is_empty() {
        let shown = abbreviated(secret);
        Some((
            INVALID,
            format!("{shown:?} is not a valid name for a Secret"),
        ))
    } else {
        None
    }
}

/// Returns the reason, if any, why the requester gets no certificate for this host. The first rule
/// that applies decides:
///
/// 1. A host that another namespace has proved is refused.
/// 2. An Ingress is refused unless the routing table gives the host to its namespace.
/// 3. A host that this namespace has proved is allowed.
/// 4. A host that nobody has proved is refused if another namespace named it first.
///
/// The ACME challenge alone cannot decide this: all namespaces share the nodes' addresses, so any
/// of them could answer it.
fn ownership_problem(requester: &Requester, host: &str, owners: Ownership) -> Option<Problem> {
    let is_ingress = requester.object.kind.as_deref() == Some("Ingress");
    let taken_by_ingress = "an Ingress of another namespace has it";
    let why = if owners.proved_by == Owner::Other {
        "another namespace has a certificate for it"
    } else if is_ingress && owners.ingress == Owner::Other {
        taken_by_ingress
    } else if is_ingress && owners.ingress == Owner::Nobody {
        "no rule serves it; add one with this host"
    } else if owners.proved_by == Owner::Own {
        return None;
    } else {
        // Rule 4: a Gateway or route named the host first, or else an Ingress may have.
        match owners.gateway_before_ingress {
            Owner::Other => "a Gateway or route of another namespace named it first",
            Owner::Nobody if owners.ingress == Owner::Other => taken_by_ingress,
            Owner::Nobody | Owner::Own => return None,
        }
    };
    Some((NOT_OWNED, format!("{host} gets no certificate: {why}")))
}

#[cfg(test)]
mod tests {
    use super::Owner::{Nobody, Other, Own};
    use super::*;

    fn requester(kind: &str, frontend: Frontend, secrets: Vec<(String, Vec<String>)>) -> Requester {
        let object = ObjectReference {
            kind: Some(kind.to_owned()),
            ..ObjectReference::default()
        };
        let annotations = [("caravel.io/acme".to_owned(), "true".to_owned())].into();
        Requester {
            is_served: true,
            frontend: Ok(frontend),
            secrets,
            ..Requester::new(object, &annotations).unwrap()
        }
    }

    #[test]
    fn a_namespace_gets_only_its_own_hosts() {
        let gateway_proxy = || Frontend::Gateway("uid".into());
        // The columns are the requester's kind, its frontend, its host, `Ownership::ingress`,
        // `Ownership::proved_by`, and a part of the expected Event (empty if there is no Event).
        #[rustfmt::skip] // a table
        let cases = [
            ("Ingress", Frontend::Ingress, "a.test", Own, Nobody, ""),
            ("Ingress", Frontend::Ingress, "a.test", Nobody, Own, "no rule serves it"),
            ("Ingress", Frontend::Ingress, "a.test", Other, Own, "an Ingress of another namespace"),
            ("Ingress", Frontend::Ingress, "a.test", Own, Other, "another namespace has a certificate"),
            ("Gateway", gateway_proxy(), "a.test", Nobody, Nobody, ""),
            ("Gateway", gateway_proxy(), "a.test", Other, Nobody, "an Ingress of another namespace"),
            // A Gateway keeps a host that it has proved, even against another namespace's Ingress.
            ("Gateway", gateway_proxy(), "a.test", Other, Own, ""),
            ("Gateway", Frontend::Ingress, "a.test", Other, Own, ""),
            ("Gateway", gateway_proxy(), "a.test", Nobody, Other, "another namespace has a certificate"),
            ("Gateway", gateway_proxy(), "A.test.", Nobody, Nobody, "is not a DNS name"),
            ("Ingress", Frontend::Ingress, "*.test", Own, Nobody, "cannot validate a wildcard"),
        ];
        for (kind, frontend, host, ingress, proved_by, expected) in cases {
            let requester = requester(kind, frontend, vec![("tls".into(), vec![host.into()])]);
            let (wanted, events) = collect(&[requester], 100, |_| Ownership {
                ingress,
                gateway_before_ingress: Nobody,
                proved_by,
            });
            let event_text = String::from_iter(events.iter().map(ToString::to_string));
            assert!(
                event_text.contains(expected),
                "{kind} {ingress:?} {proved_by:?}: {event_text}"
            );
            if expected.is_empty() {
                assert_eq!(wanted.len(), 1);
                assert_eq!(event_text, "");
            } else {
                assert!(wanted.is_empty());
            }
        }
    }

    #[test]
    fn certificate_requests_are_limited_in_number_of_hosts_and_secrets() {
        let own = |_: &str| Ownership {
            ingress: Own,
            gateway_before_ingress: Nobody,
            proved_by: Nobody,
        };
        // `expected` is the number of certificates, and the total number of their hosts.
        for (secrets, hosts_per_secret, max_hosts, expected) in [
            // One certificate has one host more than `max_hosts`.
            (1, 101, 100, (1, 100)),
            (1, 26, 25, (1, 25)),
            // A namespace has at most 512 Secrets.
            (600, 1, 100, (512, 512)),
            // A namespace has at most 2048 hosts: 20 full certificates, and a part of one more.
            (30, 100, 100, (21, 2048)),
        ] {
            let secret = |index| {
                (
                    format!("s{index}"),
                    Vec::from_iter((0..hosts_per_secret).map(|host| format!("h{host}.s{index}"))),
                )
            };
            let requester = requester(
                "Ingress",
                Frontend::Ingress,
                (0..secrets).map(secret).collect(),
            );
            let (wanted, events) = collect(&[requester], max_hosts, own);
            let total_hosts: usize = wanted.iter().map(|wanted| wanted.hosts.len()).sum();
            assert_eq!((wanted.len(), total_hosts), expected);
            assert_eq!(events.len(), 1);
        }
    }
}
