//! The built-in IngressClass, and which Ingresses belong to it.
//!
//! An *alias* is another class name whose Ingresses the built-in controller also serves. An example
//! is an IngressClass `nginx` whose `spec.controller` names the built-in controller.

use std::sync::Arc;

use caravel_api::Selector;
use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

pub const CLASS: &str = "caravel";
pub const CONTROLLER: &str = "caravel.io/ingress";
/// An annotation of the built-in class, in which the leader publishes the servers'
/// `--ingress-node-selector`.
pub const NODE_SELECTOR: &str = "ingress.caravel.io/node-selector";
/// The class of k3s's bundled controller.
pub const TRAEFIK: &str = "traefik";
/// An annotation of the built-in class. If its value is `true`, [`TRAEFIK`] is an alias as long as
/// no IngressClass has that name. Caravel does not create an IngressClass `traefik`, because it
/// would conflict with the one in Traefik's Helm chart.
pub const SERVE_TRAEFIK: &str = "ingress.caravel.io/serve-traefik-class";

/// An annotation of an Ingress whose class is an alias, with the name of that class. Only the API
/// server sets it. With it, [`is_recorded_as_ours`] needs no lookup of the IngressClass (ADR 63).
const ALIAS: &str = "caravel.io/ingress-class-alias";

/// The Ingress's class, from its field or else from the older annotation.
pub fn class_name(ingress: &Ingress) -> Option<&str> {
    let spec = ingress.spec.as_ref();
    let class = spec.and_then(|spec| spec.ingress_class_name.as_deref());
    class.or(annotation(&ingress.metadata, "kubernetes.io/ingress.class"))
}

/// Whether an Ingress names the built-in class, or a recorded alias of it.
pub fn is_recorded_as_ours(ingress: &Ingress) -> bool {
    let alias = annotation(&ingress.metadata, ALIAS);
    class_name(ingress).is_some_and(|name| name == CLASS || Some(name) == alias)
}

/// Writes the alias annotation, overwriting what the client sent. `is_alias` tells whether the
/// built-in controller serves a class name, as [`is_served`] does.
pub fn record_alias(ingress: &mut Ingress, is_alias: impl FnOnce(&str) -> bool) {
    let alias = class_name(ingress).filter(|name| *name != CLASS && is_alias(name));
    if let Some(alias) = alias.map(str::to_owned) {
        let annotations = ingress.metadata.annotations.get_or_insert_default();
        annotations.insert(ALIAS.to_owned(), alias);
    } else {
        remove_alias(ingress);
    }
}

fn remove_alias(ingress: &mut Ingress) {
    let Some(annotations) = &mut ingress.metadata.annotations else {
        return;
    };
    let had_alias = annotations.remove(ALIAS).is_some();
    if had_alias && annotations.is_empty() {
        ingress.metadata.annotations = None;
    }
}

/// Whether the built-in controller serves the class `name`. `find` looks up an IngressClass.
pub fn is_served<E>(
    name: &str,
    find: impl Fn(&str) -> Result<Option<Arc<IngressClass>>, E>,
) -> Result<bool, E> {
    if let Some(class) = find(name)? {
        return Ok(has_our_controller(&class));
    }
    if name != TRAEFIK {
        return Ok(false);
    }
    let built_in = find(CLASS)?;
    Ok(built_in.is_some_and(|class| stands_in_for(&class, name)))
}

/// Whether `class` also serves the Ingresses that name `missing_class`, for which no IngressClass
/// exists.
pub fn stands_in_for(class: &IngressClass, missing_class: &str) -> bool {
    missing_class == TRAEFIK
        && is_built_in(class)
        && annotation(&class.metadata, SERVE_TRAEFIK).map(str::trim) == Some("true")
}

pub fn has_our_controller(class: &IngressClass) -> bool {
    let spec = class.spec.as_ref();
    spec.and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
}

/// Whether this is the built-in class. If that class does not exist, no Ingress is served.
pub fn is_built_in(class: &IngressClass) -> bool {
    class.metadata.name.as_deref() == Some(CLASS) && has_our_controller(class)
}

/// The nodes that serve the class.
pub fn node_selector(class: &IngressClass) -> Selector {
    let text = annotation(&class.metadata, NODE_SELECTOR).unwrap_or_default();
    Selector::parse(text).unwrap_or_else(|_| Selector::nothing())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_alias_holds_only_for_the_class_that_it_names() {
        // This Ingress has the class `nginx`, which is recorded as an alias.
        let stored = include_str!("../../../../tests/upgrade/ingress-claims/alias.json");
        let mut ingress: Ingress = serde_json::from_str(stored).unwrap();
        assert!(is_recorded_as_ours(&ingress));
        let mut moved = ingress.clone();
        moved.spec.as_mut().unwrap().ingress_class_name = Some("traefik".into());
        assert!(!is_recorded_as_ours(&moved));
        record_alias(&mut ingress, |_| false);
        assert!(!is_recorded_as_ours(&ingress) && ingress.metadata.annotations.is_none());
        record_alias(&mut ingress, |name| name == "nginx");
        assert_eq!(ingress, serde_json::from_str(stored).unwrap());
    }
}
