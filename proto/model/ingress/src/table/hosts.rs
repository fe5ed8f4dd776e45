//! Applies the ingress-nginx annotations that affect a whole host: aliases (`server-alias` and
//! `from-to-www-redirect`), `server-snippet` and `ssl-passthrough`. One Ingress sets them for all
//! rules of its namespace on that host. For example, `server-alias: b.test` on an Ingress for
//! `a.test` makes `b.test` an *alias*, which is routed by the rules of its *target*, `a.test`.
//!
//! The table's index is searched by [`Slot`], which says what to find in a [`Scope`], a host within
//! one namespace. Each result is a [`Claimant`]: a compiled `ingress` with one of its hosts or
//! paths (`item`). The earliest claimant of a host is normally its *winner*. The winner's namespace
//! owns the host, and may share it with others.
//!
//! A *guard* is an annotation that restricts access.

use super::Table;
use super::index::{Claimant, Scope, Slot};
use super::route::Route;
use crate::options::NGINX;
use crate::options::path_pattern::Refusal;
use crate::options::snippet::Snippet;
use crate::problem::Problem;
use crate::rules::{Kind, Rules};

/// The most distinct server snippets of one namespace on one host. With more, every request gets
/// 403 (`Refusal::Closed`).
const MAX_SNIPPETS: usize = 8;

impl Table {
    /// Returns the alias, if an Ingress in the namespace of `host_winner` declares that host to be
    /// one. As in ingress-nginx, a host with rules of its own is not an alias.
    pub(super) fn find_alias(&self, host_winner: Claimant<'_>) -> Option<Claimant<'_>> {
        let scope = Scope::in_namespace(host_winner.namespace(), &host_winner.item.host);
        let alias = self.index.first(Slot::Alias(scope))?;
        (!self.has_own_rules(scope)).then_some(alias)
    }

    /// Whether the host has any rule besides those that cert-manager adds to solve ACME challenges.
    pub(super) fn has_own_rules(&self, scope: Scope<'_>) -> bool {
        self.index
            .all(Slot::WithRoutes(scope))
            .any(|claimant| !claimant.item.is_acme_solver())
    }

    /// Routes a request for an alias by the rules of its target host. An alias of an alias is not
    /// followed.
    ///
    /// If the alias's namespace owns the target host, the rules of the namespaces with which it
    /// shares that host apply too. Otherwise only the rules of the alias's namespace apply.
    pub(super) fn follow_alias<'a>(
        &'a self,
        alias_claimant: Claimant<'a>,
        path: &str,
    ) -> Option<Route<'a>> {
        let target_host = match &alias_claimant.item.kind {
            Kind::Alias(alias) if !alias.redirects => &*alias.of,
            // An alias from `from-to-www-redirect` is itself the route, which redirects.
            _ => return alias_claimant.route(self),
        };
        let namespace = alias_claimant.namespace();
        let target_winner = self
            .winner_of_host(target_host)
            .filter(|winner| winner.namespace() == namespace);
        let namespaces =
            target_winner.map_or_else(|| vec![namespace], |winner| self.served_namespaces(winner));
        let route = self
            .match_path(&namespaces, target_host, path)
            .or_else(|| self.default_route(&namespaces, target_host))?;
        Some(Route {
            // The settings of the target host apply to the request.
            matched_host: target_host,
            ..route
        })
    }

    /// All server snippets of a host, oldest first. ingress-nginx would run only the first, but the
    /// others may restrict access too.
    pub(super) fn server_snippets(
        &self,
        namespace: &str,
        host: &str,
    ) -> Result<Vec<&Snippet>, Refusal> {
        // Ingresses with equal snippets count only once. If there are too many snippets, requests
        // are refused, because skipping a snippet could lift an access restriction.
        let distinct = self
            .index
            .distinct_claimants(Slot::WithServerSnippet(Scope::in_namespace(
                namespace, host,
            )));
        let mut all = Vec::from_iter(
            distinct
                .take(MAX_SNIPPETS + 1)
                .map(|claimant| claimant.ingress),
        );
        if all.len() > MAX_SNIPPETS {
            return Err(Refusal::Closed);
        }
        all.sort_by_key(|&ingress| (ingress.created, &ingress.name));
        Ok(all
            .into_iter()
            .filter_map(|ingress| ingress.options.server_snippet())
            .collect())
    }

    /// Returns the route to which TLS connections for `host` are passed through undecrypted. The
    /// caller must check the route's `refusal` and its lists of allowed and denied client
    /// addresses.
    ///
    /// The proxy cannot see the requests in such a connection, so it can enforce only those address
    /// lists. If the host has any other guard, this returns `None` and the proxy terminates TLS.
    pub fn passthrough(&self, host: &str) -> Option<Route<'_>> {
        if self.passthrough_ingress_count == 0 {
            return None;
        }
        let route = self
            .find(host, "/")
            .filter(|route| route.backend.options.ssl_passthrough())?;
        let options = &route.backend.options;
        let namespace = route.backend.ingress.namespace.as_str();
        // All of the host's connections go to one backend, so its rule must cover every path.
        let is_whole_host = route.has_host()
            && matches!(
                route.item.kind,
                Kind::Prefix(..) | Kind::Pattern(..) | Kind::Default(_)
            );
        // Guards are looked up under the requested host and under the rule's host, which may be a
        // wildcard.
        let has_only_address_lists = !options.checks_requests()
            && !self.has_other_guard(&route, host)
            && !self.has_other_guard(&route, &route.item.host);
        // A namespace with which the host is merely shared must not get all of its connections.
        (is_whole_host && has_only_address_lists && self.namespace_of(host) == Some(namespace))
            .then_some(route)
    }

    /// Whether `host` has guards besides those of `route`. They can come from another Ingress, from
    /// a server snippet, or from a rule that is left out of the table as invalid or too large.
    fn has_other_guard(&self, route: &Route<'_>, host: &str) -> bool {
        let options = &route.backend.options;
        let namespace = route.backend.ingress.namespace.as_str();
        // cert-manager gives its ACME solvers an address list that allows everybody. That list
        // restricts nothing, so it does not count as a guard.
        let guards_only_solvers = |ingress: &Rules| {
            ingress
                .guarded
                .iter()
                .all(|path| ingress.items[path.item].is_acme_solver())
        };
        let mut guarded = self
            .index
            .all(Slot::WithGuardedPaths(Scope::in_namespace(namespace, host)));
        let has_different_guards = guarded.any(|other| {
            !other.ingress.options.has_same_guards(options) && !guards_only_solvers(other.ingress)
        });
        let any_path = None;
        has_different_guards
            || self.has_guarding_server_snippet(namespace, host)
            || self.bypasses_left_out_guard(route, host, any_path)
    }

    fn has_guarding_server_snippet(&self, namespace: &str, host: &str) -> bool {
        match self.server_snippets(namespace, host) {
            Ok(snippets) => snippets.iter().any(|snippet| snippet.restricts),
            // There are too many snippets, so every request is refused.
            Err(_) => true,
        }
    }

    /// Reports the hosts on which the `server-snippet` or `ssl-passthrough` of this Ingress cannot
    /// be applied.
    pub(super) fn host_problems<'a>(&'a self, ingress: &'a Rules) -> impl Iterator<Item = Problem> {
        let hosts = ingress.items.iter().filter(|item| item.kind == Kind::Host);
        hosts.filter_map(|item| {
            let host = &item.host;
            let namespace = &ingress.name.namespace;
            let is_alias = || self.index.first(Slot::Alias(Scope::in_namespace(namespace, host))).is_some();
            let (reason, message) = if ingress.options.server_snippet().is_some() && self.server_snippets(namespace, host).is_err() {
                ("IngressClosed", format!("host {host} has more than {MAX_SNIPPETS} different server snippets: every request there gets 403"))
            } else if ingress.options.ssl_passthrough() && !is_alias() && self.passthrough(host).is_none() {
                (Problem::PASSTHROUGH_CONFLICT, format!("{NGINX}ssl-passthrough has no effect on host {host}: it needs the path /, and no access rule or rate limit there but its own address lists"))
            } else {
                return None;
            };
            Some(Problem { reason, message })
        })
    }
}
