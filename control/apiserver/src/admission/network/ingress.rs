//! Assigns the default IngressClass to a new Ingress, and warns if no class will serve it. Also
//! warns of malformed settings in an IngressClass of the built-in controller.
//! Upstream: plugin/pkg/admission/network/defaultingressclass.

use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_api::field::abbreviated;
use caravel_api::storage::annotation;
use caravel_ingress_rules::settings::Settings;
use caravel_ingress_rules::stands_in_for;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use std::cmp::Reverse;

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

pub(crate) fn class(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if let Some(class) = object
        .as_deref()
        .and_then(|new| new.typed::<IngressClass>())
    {
        let (_, problems) = Settings::of(class);
        for problem in problems {
            if !write.warnings.contains(&problem) {
                write.warnings.push(problem);
            }
        }
    }
    // The rest applies only to the creation of an Ingress.
    let Some(ingress) = write.created::<Ingress>(object) else {
        return Ok(());
    };
    let classes = write.all_decodable::<IngressClass>();
    if classes.is_empty() {
        let text = "the cluster has no IngressClass: nothing serves this Ingress until an Ingress controller is installed";
        write.warnings.push(text.to_owned());
    }
    let newest_default = default_class(classes.iter().map(|class| &class.metadata));
    let annotated = annotation(&ingress.metadata, "kubernetes.io/ingress.class");
    let named = (ingress.spec.as_ref()).and_then(|spec| spec.ingress_class_name.as_deref());
    let names = || {
        classes
            .iter()
            .filter_map(|class| class.metadata.name.as_deref())
    };
    // Warn of an unknown class name, unless an existing class also serves that name.
    if let Some(named) = named.or(annotated)
        && !classes.is_empty()
        && names().all(|name| name != named)
        && !classes.iter().any(|class| stands_in_for(class, named))
    {
        let (named, known) = (
            abbreviated(named),
            Vec::from_iter(names().take(8)).join(", "),
        );
        write.warnings.push(format!(
            "there is no IngressClass {named:?}, so this Ingress may not be served; the cluster has {known}"
        ));
    }
    let is_annotated = annotated.is_some();
    let name = &mut ingress.spec.get_or_insert_default().ingress_class_name;
    if name.is_none() && !is_annotated {
        *name = newest_default.and_then(|meta| meta.name.clone());
    }
    Ok(())
}

/// Returns the newest default class. Among equally old ones, the first name wins.
fn default_class<'a>(classes: impl Iterator<Item = &'a ObjectMeta>) -> Option<&'a ObjectMeta> {
    classes
        .filter(|meta| annotation(meta, IS_DEFAULT) == Some("true"))
        .min_by_key(|meta| (Reverse(meta.creation_timestamp.clone()), meta.name.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_default_class_wins_and_then_the_first_name() {
        let class = |name: &str, year: u32, is_default: &str| -> ObjectMeta {
            let created = format!("{year}-01-01T00:00:00Z");
            let annotations = json!({IS_DEFAULT: is_default});
            let meta =
                json!({"name": name, "creationTimestamp": created, "annotations": annotations});
            serde_json::from_value(meta).unwrap()
        };
        let classes = [
            class("a", 2024, "true"),
            class("b", 2025, "true"),
            class("c", 2025, "true"),
            class("d", 2026, "false"),
        ];
        assert_eq!(default_class(classes.iter()), Some(&classes[1]));
    }
}
