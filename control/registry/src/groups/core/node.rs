//! Defaults and validation of Nodes.
//!
//! Follows `pkg/registry/core/node/strategy.go` and `ValidateNode*` of `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus, Taint};
use serde_json::json;

use super::pod::placement::EFFECTS;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};
use crate::validation::labels;
use crate::validation::names;
use crate::validation::quantities;

impl Strategy for Node {
    const SELECTABLE_FIELDS: &'static [&'static str] = &["spec.unschedulable"];

    fn normalise(&mut self) {
        let spec = self.spec.get_or_insert_default();
        omit_empty(&mut spec.unschedulable);
        for member in [
            &mut spec.pod_cidr,
            &mut spec.provider_id,
            &mut spec.external_id,
        ] {
            omit_empty(member);
        }
        spec.taints
            .iter_mut()
            .flatten()
            .for_each(|taint| omit_empty(&mut taint.value));
        // `podCIDR` must equal the first of `podCIDRs`. If they disagree, `podCIDR` wins.
        let first = spec
            .pod_cidrs
            .as_ref()
            .and_then(|list| list.first())
            .cloned();
        match (&spec.pod_cidr, first) {
            (Some(cidr), first) if first.as_ref() != Some(cidr) => {
                spec.pod_cidrs = Some(vec![cidr.clone()])
            }
            (None, Some(first)) => spec.pod_cidr = Some(first),
            _ => {}
        }
        if let Some(status) = &mut self.status {
            quantities::normalise(&mut status.capacity);
            quantities::normalise(&mut status.allocatable);
        }
    }

    fn apply_defaults(&mut self) {
        if let Some(status) = &mut self.status
            && status.allocatable.is_none()
        {
            status.allocatable.clone_from(&status.capacity);
        }
    }

    fn prepare_create(&mut self) {
        // Unlike other kinds, a new Node keeps the status that was sent, because a node registers
        // itself with its status.
        self.status.get_or_insert_with(NodeStatus::default).config = None;
        self.spec.get_or_insert_default().config_source = None;
    }

    /// Kubernetes has removed dynamic kubelet configuration. That feature's fields,
    /// `spec.configSource` and `status.config`, are dropped from an update unless the stored Node
    /// already has them.
    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        if old
            .spec
            .as_ref()
            .is_none_or(|spec| spec.config_source.is_none())
        {
            self.spec.get_or_insert_default().config_source = None;
        }
    }

    fn prepare_status(&mut self, old: &Self) {
        if self.spec != old.spec {
            self.spec.clone_from(&old.spec);
        }
        if let Some(status) = &mut self.status
            && old.status.as_ref().is_none_or(|old| old.config.is_none())
        {
            status.config = None;
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let spec = self.spec.clone().unwrap_or_default();
        validate_taints(&mut errors, &spec);
        validate_resources(&mut errors, self);
        let at = FieldPath::Root.child("spec");
        let at = at.child("podCIDRs");
        let cidrs = spec.pod_cidrs.as_deref().unwrap_or_default();
        for (index, cidr) in cidrs.iter().enumerate() {
            errors.report_problems(&at.index(index), cidr, names::cidr(cidr));
            if cidrs[..index].contains(cidr) {
                errors.duplicate(&at.index(index), cidr.as_str());
            }
        }
        let ipv6_count = cidrs.iter().filter(|cidr| cidr.contains(':')).count();
        if ipv6_count > 1 || cidrs.len() - ipv6_count > 1 {
            errors.invalid(
                &at,
                json!(cidrs),
                "may specify no more than one CIDR for each IP family",
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_changes(&mut errors, self, old);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_changes(&mut errors, self, old);
        errors.into_errors()
    }

    fn field(&self, path: &str) -> Option<String> {
        let unschedulable = || {
            self.spec
                .as_ref()
                .and_then(|spec| spec.unschedulable)
                .unwrap_or(false)
                .to_string()
        };
        (path == "spec.unschedulable").then(unschedulable)
    }
}

fn validate_changes(errors: &mut ErrorList, new: &Node, old: &Node) {
    validate_resources(errors, new);
    let addresses = new
        .status
        .as_ref()
        .and_then(|status| status.addresses.as_deref())
        .unwrap_or_default();
    for (index, address) in addresses.iter().enumerate() {
        if addresses[..index].contains(address) {
            errors.duplicate(
                &FieldPath::Root
                    .child("status")
                    .child("addresses")
                    .index(index),
                json!(address),
            );
        }
    }
    let (before, after) = (
        old.spec.clone().unwrap_or_default(),
        new.spec.clone().unwrap_or_default(),
    );
    let at = FieldPath::Root.child("spec");
    if before
        .pod_cidrs
        .as_ref()
        .is_some_and(|cidrs| !cidrs.is_empty())
        && before.pod_cidrs != after.pod_cidrs
    {
        errors.forbidden(
            &at.child("podCIDRs"),
            "node updates may not change podCIDR except from \"\" to valid",
        );
    }
    if non_empty(&before.provider_id).is_some() && before.provider_id != after.provider_id {
        errors.forbidden(
            &at.child("providerID"),
            "node updates may not change providerID except from \"\" to valid",
        );
    }
    if before.external_id != after.external_id {
        errors.forbidden(&at.child("externalID"), "may not be updated");
    }
    validate_taints(errors, &after);
}

fn validate_resources(errors: &mut ErrorList, node: &Node) {
    let Some(status) = &node.status else { return };
    let at = FieldPath::Root.child("status");
    for (name, list) in [
        ("capacity", &status.capacity),
        ("allocatable", &status.allocatable),
    ] {
        for (resource, amount) in list.iter().flatten() {
            quantities::validate_amount(errors, resource, amount, &at.child(name).child(resource));
        }
    }
}

/// Validates `spec.taints`. The errors have the path `metadata.taints`, as upstream's do.
fn validate_taints(errors: &mut ErrorList, spec: &NodeSpec) {
    let at = FieldPath::Root.child("metadata");
    let at = at.child("taints");
    let mut seen: BTreeSet<(&str, &str)> = BTreeSet::new();
    for (index, taint) in spec.taints.iter().flatten().enumerate() {
        let Taint {
            key, value, effect, ..
        } = taint;
        let at = at.index(index);
        labels::validate_key(errors, key, &at.child("key"));
        let faults = names::label_value(value.as_deref().unwrap_or_default());
        if !faults.is_empty() {
            errors.invalid(
                &at.child("value"),
                value.as_deref().unwrap_or_default(),
                faults.join(";"),
            );
        }
        errors.one_of(&at.child("effect"), Some(effect), EFFECTS);
        if !seen.insert((key, effect)) {
            let mut error = caravel_api::FieldError::duplicate(&at.path(), json!(taint));
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const NODES: Typed<Node> = Typed::NEW;

    fn node(spec: Value) -> Box<dyn Object> {
        NODES
            .from_value(json!({"metadata": {"name": "a"}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn pod_cidrs_are_normalised_and_updates_are_validated() {
        let old = node(json!({"podCIDR": "10.0.0.0/24"}));
        assert_eq!(
            old.to_value()["spec"],
            json!({"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]})
        );
        for (spec, want) in [
            (
                json!({"podCIDR": "10.0.0.0/24", "unschedulable": true}),
                "[]",
            ),
            (
                json!({"podCIDR": "10.0.1.0/24"}),
                "spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid",
            ),
            (
                json!({"podCIDR": "10.0.0.0/24", "taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "a", "effect": "NoSchedule"}]}),
                "taints must be unique by key and effect pair",
            ),
            (
                json!({"podCIDR": "10.0.0.0/24", "taints": [{"key": "a", "effect": "Never"}]}),
                "metadata.taints[0].effect: Unsupported value: \"Never\"",
            ),
        ] {
            let message = NODES.validate_update(&*node(spec.clone()), &*old).message();
            assert!(message.contains(want), "{spec}: {message}");
        }
        assert_eq!(
            NODES.field(&*old, "spec.unschedulable").as_deref(),
            Some("false")
        );
    }
}
