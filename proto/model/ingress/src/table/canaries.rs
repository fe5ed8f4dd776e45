//! Finds the canary for a rule. A rule of a canary Ingress routes nothing by itself. It offers a
//! second backend to the rule with the same host and path in a *main* Ingress of its namespace.

use super::Table;
use super::index::{Scope, Slot};
use super::route::Route;
use crate::problem::Problem;
use crate::rules::{Backend, Item, Rules};

impl Table {
    /// The backend of a rule's oldest canary. Its requests get the options of the main Ingress. So
    /// a canary with different *guards* (access restrictions) is not used, because they would not
    /// be enforced.
    pub fn canary(&self, route: &Route<'_>) -> Option<&Backend> {
        if self.with_canaries == 0 {
            return None;
        }
        let scope = Scope::own(&route.backend.ingress.namespace, &route.item.host);
        let canary = self
            .index
            .first(Slot::Canary(scope, route.item.kind.rule()?))?
            .route(self)?
            .backend;
        let options = &canary.options;
        (!options.is_guarded() || options.has_guards_of(&route.backend.options)).then_some(canary)
    }

    /// Explains why `item`, a rule of the canary Ingress `rules`, gets no requests, if that is so.
    pub(super) fn canary_problem(&self, rules: &Rules, item: &Item) -> Option<Problem> {
        let (namespace, rule) = (&rules.name.namespace, item.kind.rule()?);
        let first = self.index.first(item.slot(namespace))?;
        let main = Slot::rivals(Scope::new(namespace, &item.host), rule);
        let mut mains = main.into_iter().flat_map(|slot| self.index.all(slot));
        let main =
            mains.find(|main| main.namespace() == namespace && main.item.kind.rule() == Some(rule));
        let why = match main.and_then(|main| main.route(self)) {
            None => "no other Ingress of this namespace has that rule",
            Some(_) if !std::ptr::eq(first.item, item) => "an older canary has it",
            Some(main) if self.canary(&main).is_none() => {
                "its access rules differ from the main Ingress's"
            }
            Some(_) => return None,
        };
        let (host, path) = (&item.host, item.kind.text());
        Some(Problem {
            reason: "CanaryIgnored",
            message: format!("the canary of {host}{path} gets no requests: {why}"),
        })
    }
}
