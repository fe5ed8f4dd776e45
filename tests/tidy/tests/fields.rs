//! Every field of a pod, a workload and a Service has a line in `control/registry/src/support.tsv`.

use std::collections::BTreeSet;

use caravel_schema::tree::Shape;
use caravel_schema::{Schema, TypeRef};

const TABLE: &str = include_str!("../../../control/registry/src/support.tsv");
const ROOTS: &str = "core.v1.ServiceSpec apps.v1.DeploymentSpec apps.v1.ReplicaSetSpec apps.v1.DaemonSetSpec apps.v1.StatefulSetSpec batch.v1.CronJobSpec";
/// Passed on whole: metadata, label selectors and claims.
const WHOLE: &str =
    "metadata selector labelSelector namespaceSelector volumeClaimTemplate volumeClaimTemplates";

type Line<'a> = (TypeRef<'static>, &'a str, &'a str);

fn named(name: &str) -> TypeRef<'static> {
    Schema::get().of(&format!("io.k8s.api.{name}"))
}

fn unlisted(table: &str) -> BTreeSet<String> {
    let mut lines = Vec::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let [
            name,
            verdict @ ("enforced" | "ignored" | "blocks" | "fails" | "checked" | "inert"),
            _,
            fields,
        ] = line.split('\t').collect::<Vec<_>>()[..]
        else {
            panic!("cannot read {line:?}")
        };
        for field in fields
            .split(' ')
            .filter_map(|field| field.split('=').next())
        {
            assert!(named(name).field(field).is_some(), "{name} has no {field}");
            lines.push((named(name), field, verdict));
        }
    }
    let mut missing = BTreeSet::new();
    for root in ROOTS.split(' ') {
        walk(named(root), root, &lines, &mut missing);
    }
    missing
}

fn walk(of: TypeRef<'static>, parent: &str, lines: &[Line], missing: &mut BTreeSet<String>) {
    match of.shape() {
        Shape::List { .. } => walk(of.item(), parent, lines, missing),
        Shape::Struct { fields, .. } => {
            for name in fields.iter().map(|field| &*field.name) {
                match lines.iter().find(|(listed, field, _)| {
                    *field == name && std::ptr::eq(listed.shape(), of.shape())
                }) {
                    None => {
                        missing.insert(format!("{parent}.{name}"));
                    }
                    Some((.., "enforced")) if !WHOLE.split(' ').any(|whole| whole == name) => {
                        walk(of.child(name).unwrap(), name, lines, missing)
                    }
                    Some(_) => {}
                }
            }
        }
        _ => {}
    }
}

#[test]
fn every_field_has_a_verdict() {
    assert_eq!(unlisted(TABLE), BTreeSet::new());
}

#[test]
fn a_field_in_no_column_is_found() {
    assert!(unlisted(&TABLE.replace(" workingDir", "")).contains("containers.workingDir"));
}
