//! Refuses by name the fields that nothing would enforce. `support.tsv` says for every field of a pod, a workload and a
//! Service where it takes effect or why it is refused; `tests/tidy` checks the table against the schema.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use caravel_api::{FieldError, FieldErrors, Row};
use caravel_schema::{Schema, TypeRef};
use serde_json::Value;

use crate::found::{At, Found};
use crate::object::Object;

struct Refused {
    of: TypeRef<'static>,
    field: &'static str,
    /// Only values that begin so.
    value: &'static str,
    why: &'static str,
}

static REFUSED: LazyLock<Vec<Refused>> = LazyLock::new(|| {
    let mut all = Vec::new();
    for line in include_str!("support.tsv").lines() {
        if let [name, "refused", why, fields] = line.split('\t').collect::<Vec<_>>()[..] {
            let of = Schema::get().of(&format!("io.k8s.api.{name}"));
            for field in fields.split(' ') {
                let (field, value) = field.split_once('=').unwrap_or((field, ""));
                all.push(Refused {
                    of,
                    field,
                    value,
                    why,
                });
            }
        }
    }
    all
});

/// Where objects of this kind hold a pod or its template, as a JSON pointer.
pub fn pod_in(row: &Row) -> Option<&'static str> {
    match (row.group.as_str(), row.kind.as_str()) {
        ("", "Pod") => Some(""),
        ("", "PodTemplate") => Some("/template"),
        ("batch", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        ("", "ReplicationController")
        | ("batch", "Job")
        | ("apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet") => {
            Some("/spec/template")
        }
        _ => None,
    }
}

/// What `old` had already is let be: an object that an earlier release stored can still be changed and deleted.
pub fn refused(row: &Row, new: &dyn Object, old: Option<&dyn Object>) -> FieldErrors {
    let Some(pod) = pod_in(row) else {
        return FieldErrors::new();
    };
    let look = |object: &dyn Object| {
        let mut found = Found::new();
        let value = object.to_value();
        apparmor_annotations(&value, pod, &mut found);
        loopback_ports(&value, pod, &mut found);
        walk(&value, crate::fields::types(row), &At::Root, &mut found);
        found.into_errors()
    };
    let mut errors = look(new);
    if let Some(before) = old.filter(|_| !errors.is_empty()).map(look) {
        // Without indexes: a container or volume may move in its list.
        let field = |error: &FieldError| error.path.replace(|c: char| c.is_ascii_digit(), "");
        let before: BTreeSet<String> = before.0.iter().map(field).collect();
        errors.0.retain(|error| !before.contains(&field(error)));
    }
    errors
}

/// The older way to name a profile.
fn apparmor_annotations(object: &Value, pod: &str, found: &mut Found) {
    let pointer = format!("{pod}/metadata/annotations");
    for (key, profile) in object
        .pointer(&pointer)
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        if key.starts_with("container.apparmor.security.beta.kubernetes.io/")
            && profile != ""
            && profile != "unconfined"
        {
            let field = pointer[1..].replace('/', ".");
            found.forbidden(
                &At::Root.child(&field).key(key),
                "Caravel does not support AppArmor profiles",
            );
        }
    }
}

/// Packets from the loopback range reach a pod only if the node gives up the kernel's guard of that range.
fn loopback_ports(object: &Value, pod: &str, found: &mut Found) {
    let Some(spec) = object
        .pointer(&format!("{pod}/spec"))
        .filter(|spec| spec["hostNetwork"] != true)
    else {
        return;
    };
    fn items(list: &Value) -> impl Iterator<Item = (usize, &Value)> {
        list.as_array().into_iter().flatten().enumerate()
    }
    for list in ["containers", "initContainers"] {
        let field = format!("{pod}/spec/{list}")[1..].replace('/', ".");
        for (container, one) in items(&spec[list]) {
            for (index, port) in items(&one["ports"]) {
                if port["hostPort"].is_number()
                    && port["hostIP"]
                        .as_str()
                        .is_some_and(|ip| ip.starts_with("127."))
                {
                    found.forbidden(
                        &At::Root
                            .child(&field)
                            .index(container)
                            .child("ports")
                            .index(index)
                            .child("hostIP"),
                        "Caravel does not support host ports on a loopback address",
                    );
                }
            }
        }
    }
}

fn walk(value: &Value, of: TypeRef<'_>, at: &At, found: &mut Found) {
    match value {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                walk(item, of.item(), &at.index(index), found);
            }
        }
        Value::Object(members) => {
            for rule in REFUSED
                .iter()
                .filter(|rule| std::ptr::eq(rule.of.shape(), of.shape()))
            {
                if members.get(rule.field).is_some_and(|given| {
                    given != ""
                        && given
                            .to_string()
                            .trim_start_matches('"')
                            .starts_with(rule.value)
                }) {
                    found.forbidden(
                        &at.child(rule.field),
                        format!("Caravel does not support {}", rule.why),
                    );
                }
            }
            for (name, member) in members
                .iter()
                .filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status"))
            {
                if let Some(of) = of.child(name) {
                    walk(member, of, &at.child(name), found);
                }
            }
        }
        _ => {}
    }
}
