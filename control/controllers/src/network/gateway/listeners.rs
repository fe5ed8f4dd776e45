//! Resolves each listener of a Gateway: its mode, the route kinds that it accepts, its
//! certificates, and its problems. A `Problem` is the reason and message of a condition that is not
//! met.
//!
//! `spec::Listener` is a listener as the Gateway's spec has it, and [`Listener`] is the result of
//! resolving it. A `Referrer` looks up the Secrets and ConfigMaps that the Gateway refers to.

use caravel_api::ObjectName;
use caravel_gateway::config::Mode;

use super::condition::{Condition, Problem, problem};
use super::object::{GROUP, Kind};
use super::references::Referrer;
use super::spec;

pub struct Listener<'a> {
    pub spec: &'a spec::Listener,
    pub certificates: Vec<ObjectName>,
    /// The PEM bundle of the CAs that client certificates are validated against.
    pub client_ca: Option<String>,
    /// The reason why the listener is not accepted, if any.
    pub refusal: Option<Problem>,
    /// The first problem with the listener's references, for the condition `ResolvedRefs`.
    unresolved: Option<Problem>,
    is_conflicted: bool,
}

impl spec::Listener {
    /// `None` for a protocol that is not supported.
    pub fn mode(&self) -> Option<Mode> {
        match (self.protocol.as_str(), self.tls.mode.as_str()) {
            ("HTTP", _) => Some(Mode::Http),
            ("HTTPS", _) => Some(Mode::Https),
            ("TLS", "Passthrough") => Some(Mode::Passthrough),
            ("TLS", _) => Some(Mode::Terminate),
            _ => None,
        }
    }

    /// The route kinds that the listener allows and that its protocol can carry.
    pub fn kinds(&self) -> Vec<Kind> {
        let mut kinds = match self.mode() {
            Some(Mode::Http | Mode::Https) => vec![Kind::HttpRoute, Kind::GrpcRoute],
            Some(Mode::Passthrough | Mode::Terminate) => vec![Kind::TlsRoute],
            None => Vec::new(),
        };
        let allowed = &self.allowed_routes.kinds;
        kinds.retain(|kind| {
            allowed.is_empty()
                || allowed
                    .iter()
                    .any(|reference| reference.is(GROUP, kind.name()))
        });
        kinds
    }

    /// Returns this listener's conflict with another listener on the same port, if any. Neither of
    /// two conflicting listeners is accepted.
    fn conflict(&self, all: &[Self]) -> Option<Problem> {
        let is_plain_http = |listener: &Self| listener.mode() == Some(Mode::Http);
        let shares_port = |other: &&Self| {
            other.port == self.port && other.name != self.name && other.mode().is_some()
        };
        all.iter().filter(shares_port).find_map(|other| {
            let why = |what| format!("the listener {} has the same port and {what}", other.name);
            if is_plain_http(other) != is_plain_http(self) {
                Some(problem("ProtocolConflict", why("an incompatible protocol")))
            } else {
                (other.hostname == self.hostname)
                    .then(|| problem("HostnameConflict", why("hostname")))
            }
        })
    }
}

impl<'a> Listener<'a> {
    pub fn resolve(
        referrer: Referrer<'_>,
        gateway: &spec::Gateway,
        spec: &'a spec::Listener,
    ) -> Self {
        let mut listener = Self {
            spec,
            certificates: Vec::new(),
            client_ca: None,
            refusal: None,
            unresolved: None,
            is_conflicted: false,
        };
        let Some(mode) = spec.mode() else {
            let why = "only HTTP, HTTPS and TLS are supported";
            listener.refusal = Some(problem("UnsupportedProtocol", why));
            return listener;
        };
        listener.refusal = spec.conflict(&gateway.listeners);
        listener.is_conflicted = listener.refusal.is_some();
        if matches!(mode, Mode::Https | Mode::Terminate) {
            listener.resolve_certificates(referrer);
        }
        if mode == Mode::Https {
            listener.resolve_client_ca(referrer, &gateway.tls.frontend);
        }
        let kinds = spec.kinds();
        let is_supported =
            |reference: &spec::Reference| kinds.iter().any(|kind| reference.is(GROUP, kind.name()));
        if !spec.allowed_routes.kinds.iter().all(is_supported) {
            let why = format!(
                "allowedRoutes names a kind that {} does not support",
                spec.protocol
            );
            listener
                .unresolved
                .get_or_insert(problem("InvalidRouteKinds", why));
        }
        listener
    }

    fn resolve_certificates(&mut self, referrer: Referrer<'_>) {
        const INVALID: &str = "InvalidCertificateRef";
        if self.spec.tls.certificate_refs.is_empty() {
            self.unresolved = Some(problem(INVALID, "tls.certificateRefs is empty"));
        }
        for reference in &self.spec.tls.certificate_refs {
            match referrer.certificate(reference, INVALID) {
                Ok(secret) => self.certificates.push(secret),
                Err(problem) => _ = self.unresolved.get_or_insert(problem),
            }
        }
    }

    /// Resolves the CAs for client certificates. `frontend` is the Gateway's `tls.frontend`, which
    /// has a default and overrides for single ports.
    fn resolve_client_ca(&mut self, referrer: Referrer<'_>, frontend: &spec::FrontendSide) {
        let for_port = frontend
            .per_port
            .iter()
            .find(|per_port| per_port.port == self.spec.port);
        let tls = for_port.map_or(&frontend.default, |per_port| &per_port.tls);
        let Some(validation) = &tls.validation else {
            return;
        };
        let references = &validation.ca_certificate_refs;
        let (bundle, unresolved) = referrer.ca_bundle(references, "InvalidCACertificateKind");
        if !matches!(validation.mode.as_str(), "" | "AllowValidOnly") {
            let why = "of client certificate validation, only the mode AllowValidOnly is supported";
            self.refusal.get_or_insert(problem("UnsupportedValue", why));
        } else if bundle.is_none() {
            let why = "no CA for clients' certificates is valid";
            self.refusal
                .get_or_insert(problem("NoValidCACertificate", why));
        }
        if self.unresolved.is_none() {
            self.unresolved = unresolved;
        }
        self.client_ca = bundle;
    }

    /// The reason why the listener serves nothing, if any.
    pub fn why_not_serving(&self) -> Option<&Problem> {
        let needs_certificate = matches!(self.spec.mode(), Some(Mode::Https | Mode::Terminate));
        let is_unusable =
            needs_certificate && self.certificates.is_empty() || self.spec.kinds().is_empty();
        self.refusal
            .as_ref()
            .or(self.unresolved.as_ref().filter(|_| is_unusable))
    }

    pub fn is_conflicted(&self) -> bool {
        self.is_conflicted
    }

    /// The listener's conditions. `pending` is the reason why the whole Gateway is not programmed, if any.
    pub fn conditions(&self, pending: Option<&Problem>) -> Vec<Condition> {
        let invalid = self
            .why_not_serving()
            .map(|failure| problem("Invalid", &failure.message));
        let pending = pending.map(|pending| problem("Pending", &pending.message));
        let mut conditions = vec![
            Condition::true_unless("Accepted", self.refusal.as_ref()),
            Condition::true_unless("ResolvedRefs", self.unresolved.as_ref()),
            Condition::true_unless("Programmed", invalid.or(pending).as_ref()),
        ];
        let conflict = self.refusal.as_ref().filter(|_| self.is_conflicted);
        conditions.extend(conflict.map(|conflict| Condition::true_because("Conflicted", conflict)));
        conditions
    }
}
