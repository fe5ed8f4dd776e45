//! Every spec field of a pod, a workload and a Service has a line in `control/registry/src/support.tsv`, and every status field of
//! those and of a node has one in `tests/tidy/status.tsv`.

use std::collections::BTreeSet;

use caravel_schema::tree::Shape;
use caravel_schema::{Schema, TypeRef};

struct Table {
    text: &'static str,
    roots: &'static str,
    /// The fields within a field that has the first of these need lines too.
    verdicts: &'static str,
    /// Fields that are passed on whole, as `field` or `parent.field`.
    whole: &'static str,
}

const SPEC: Table = Table {
    text: include_str!("../../../control/registry/src/support.tsv"),
    roots: "core.v1.ServiceSpec apps.v1.DeploymentSpec apps.v1.ReplicaSetSpec apps.v1.DaemonSetSpec apps.v1.StatefulSetSpec batch.v1.CronJobSpec",
    verdicts: "enforced ignored blocks fails checked inert",
    whole: "metadata selector labelSelector namespaceSelector volumeClaimTemplate volumeClaimTemplates",
};

const STATUS: Table = Table {
    text: include_str!("../status.tsv"),
    roots: "core.v1.PodStatus core.v1.NodeStatus core.v1.ServiceStatus core.v1.ReplicationControllerStatus apps.v1.DeploymentStatus \
        apps.v1.ReplicaSetStatus apps.v1.DaemonSetStatus apps.v1.StatefulSetStatus batch.v1.JobStatus batch.v1.CronJobStatus",
    verdicts: "set absent unused",
    whole: "core.v1.PodStatus.resources containerStatuses.resources initContainerStatuses.resources ephemeralContainerStatuses.resources \
        batch.v1.CronJobStatus.active",
};

type Line<'a> = (TypeRef<'static>, &'a str, &'a str);

fn named(name: &str) -> TypeRef<'static> {
    let package = if name.starts_with("meta.") {
        "apimachinery.pkg.apis"
    } else {
        "api"
    };
    Schema::get().of(&format!("io.k8s.{package}.{name}"))
}

impl Table {
    fn unlisted(&self, text: &str) -> BTreeSet<String> {
        let mut lines = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let [name, verdict, _, fields] = line.split('\t').collect::<Vec<_>>()[..] else {
                panic!("cannot read {line:?}")
            };
            assert!(
                self.verdicts.split(' ').any(|known| known == verdict),
                "unknown verdict in {line:?}"
            );
            for field in fields
                .split(' ')
                .filter_map(|field| field.split('=').next())
            {
                assert!(named(name).field(field).is_some(), "{name} has no {field}");
                lines.push((named(name), field, verdict));
            }
        }
        let mut missing = BTreeSet::new();
        for root in self.roots.split(' ') {
            self.walk(named(root), root, &lines, &mut missing);
        }
        missing
    }

    fn walk(
        &self,
        of: TypeRef<'static>,
        parent: &str,
        lines: &[Line],
        missing: &mut BTreeSet<String>,
    ) {
        match of.shape() {
            Shape::List { .. } => self.walk(of.item(), parent, lines, missing),
            Shape::Struct { fields, .. } => {
                for name in fields.iter().map(|field| &*field.name) {
                    let path = format!("{parent}.{name}");
                    let is_whole = self
                        .whole
                        .split(' ')
                        .any(|whole| whole == name || whole == path);
                    let line = lines.iter().find(|(listed, field, _)| {
                        *field == name && std::ptr::eq(listed.shape(), of.shape())
                    });
                    match line {
                        None => drop(missing.insert(path)),
                        Some((.., verdict)) if self.verdicts.starts_with(verdict) && !is_whole => {
                            self.walk(of.child(name).unwrap(), name, lines, missing);
                        }
                        Some(_) => {}
                    }
                }
            }
            _ => {}
        }
    }
}

#[test]
fn every_field_has_a_verdict() {
    assert_eq!(SPEC.unlisted(SPEC.text), BTreeSet::new());
    assert_eq!(STATUS.unlisted(STATUS.text), BTreeSet::new());
}

#[test]
fn a_field_in_no_column_is_found() {
    assert!(
        SPEC.unlisted(&SPEC.text.replace(" workingDir", ""))
            .contains("containers.workingDir")
    );
    assert!(
        STATUS
            .unlisted(&STATUS.text.replace(" supplementalGroups ", " "))
            .contains("linux.supplementalGroups")
    );
}
