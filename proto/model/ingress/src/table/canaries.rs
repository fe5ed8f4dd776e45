//! The part of the routing `Table` that finds a rule's canary. A rule of a canary Ingress routes
//! nothing by itself. It offers a second backend to the rule with the same host and path in another
//! Ingress of its namespace, the *main* Ingress.
//!
//! In the table's index, rules with the same host and path share a `Slot`, in which the oldest is
//! first.

use super::Table;
use super::index::{Scope, Slot};
use super::route::Route;
use crate::problem::Problem;
use crate::rules::{Backend, Item, Rules};

impl Table {
    /// Returns the backend of the route's oldest canary. Requests to a canary are handled with the
    /// options of the main Ingress. A canary with *guards* (access restrictions) that differ from
    /// the main Ingress's is therefore not used, because its guards would not be enforced.
    pub fn canary(&self, route: &Route<'_>) -> Option<&Backend> {
        if self.canary_ingress_count == 0 {
            return None;
        }
        let scope = Scope::in_namespace(&route.backend.ingress.namespace, &route.item.host);
        let canary = self
            .index
            .first(Slot::Canary(scope, route.item.kind.path_and_type()?))?
            .route(self)?
            .backend;
        let options = &canary.options;
        (!options.is_guarded() || options.has_same_guards(&route.backend.options)).then_some(canary)
    }

    /// If a canary rule gets no requests, returns the reason. `item` is the rule, and `ingress` is
    /// its compiled Ingress.
    pub(super) fn canary_problem(&self, ingress: &Rules, item: &Item) -> Option<Problem> {
        let (namespace, rule) = (&ingress.name.namespace, item.kind.path_and_type()?);
        let oldest_canary = self.index.first(item.slot(namespace))?;
        // `rivals` lists every slot that could hold the main rule, as a literal or as an
        // expression.
        let main_slots = Slot::rivals(Scope::competing(namespace, &item.host), rule);
        let mut mains = main_slots.into_iter().flat_map(|slot| self.index.all(slot));
        let main = mains.find(|main| {
            main.namespace() == namespace && main.item.kind.path_and_type() == Some(rule)
        });
        let why = match main.and_then(|main| main.route(self)) {
            None => "no other Ingress of this namespace has that rule",
            Some(_) if !std::ptr::eq(oldest_canary.item, item) => "an older canary has it",
            Some(main) if self.canary(&main).is_none() => {
                "its access rules differ from the main Ingress's"
            }
            Some(_) => return None,
        };
        let (host, path) = (&item.host, item.kind.path_text());
        Some(Problem {
            reason: "CanaryIgnored",
            message: format!("the canary of {host}{path} gets no requests: {why}"),
        })
    }
}
