//! Checks that two tables say for every API field whether Caravel supports it.
//!
//! `control/registry/src/support.tsv` must list every spec field of a pod, a workload and a
//! Service. `tests/tidy/status.tsv` must list every status field of those kinds and of a node. Each
//! line has four columns: a type, a *verdict* such as `enforced` or `ignored`, a note, and field
//! names.

use std::collections::BTreeSet;

use caravel_schema::tree::Shape;
use caravel_schema::{Schema, TypeRef};

/// One table with its rules. `roots`, `verdicts` and `whole` are space-separated lists.
struct Table {
    text: &'static str,
    /// The types from which the search for fields starts.
    roots: &'static str,
    /// The allowed verdicts.
    verdicts: &'static str,
    /// The verdict of a supported field, whose nested fields must be listed too.
    supported: &'static str,
    /// The fields whose nested fields need not be listed, because they are passed on as a whole.
    /// Each is written as `field` or `parent.field`.
    whole: &'static str,
}

const SPEC: Table = Table {
    text: include_str!("../../../control/registry/src/support.tsv"),
    roots: "core.v1.ServiceSpec apps.v1.DeploymentSpec apps.v1.ReplicaSetSpec apps.v1.DaemonSetSpec apps.v1.StatefulSetSpec batch.v1.CronJobSpec",
    verdicts: "enforced ignored blocks fails checked inert",
    supported: "enforced",
    whole: "metadata selector labelSelector namespaceSelector volumeClaimTemplate volumeClaimTemplates",
};

const STATUS: Table = Table {
    text: include_str!("../status.tsv"),
    roots: "core.v1.PodStatus core.v1.NodeStatus core.v1.ServiceStatus core.v1.ReplicationControllerStatus apps.v1.DeploymentStatus \
        apps.v1.ReplicaSetStatus apps.v1.DaemonSetStatus apps.v1.StatefulSetStatus batch.v1.JobStatus batch.v1.CronJobStatus",
    verdicts: "set absent unused",
    supported: "set",
    whole: "core.v1.PodStatus.resources containerStatuses.resources initContainerStatuses.resources ephemeralContainerStatuses.resources \
        batch.v1.CronJobStatus.active",
};

/// An API field that a table lists.
struct ListedField<'a> {
    owner: TypeRef<'static>,
    name: &'a str,
    verdict: &'a str,
}

fn schema_type(name: &str) -> TypeRef<'static> {
    let package = if name.starts_with("meta.") {
        "apimachinery.pkg.apis"
    } else {
        "api"
    };
    Schema::get().of(&format!("io.k8s.{package}.{name}"))
}

impl Table {
    /// Returns the fields that `text`, the table's content, lacks, as `parent.field`.
    fn unlisted(&self, text: &str) -> BTreeSet<String> {
        let listed = self.parse(text);
        let mut missing = BTreeSet::new();
        for root in self.roots.split(' ') {
            self.walk(schema_type(root), root, &listed, &mut missing);
        }
        missing
    }

    /// Parses the table's content, and asserts that it names only known verdicts and existing
    /// fields.
    fn parse<'a>(&self, text: &'a str) -> Vec<ListedField<'a>> {
        let mut listed = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let [type_name, verdict, _note, fields] = line.split('\t').collect::<Vec<_>>()[..]
            else {
                panic!("cannot read {line:?}")
            };
            assert!(
                self.verdicts.split(' ').any(|known| known == verdict),
                "unknown verdict in {line:?}"
            );
            // An entry `field=prefix` applies only to the values that begin with `prefix`.
            for field in fields
                .split(' ')
                .filter_map(|field| field.split('=').next())
            {
                assert!(
                    schema_type(type_name).field(field).is_some(),
                    "{type_name} has no {field}"
                );
                listed.push(ListedField {
                    owner: schema_type(type_name),
                    name: field,
                    verdict,
                });
            }
        }
        listed
    }

    /// Adds the fields of `owner` that are not `listed` to `missing`, and descends into the
    /// supported fields. `parent` is the name of the field that has the type `owner`, or the name
    /// of a root type.
    fn walk(
        &self,
        owner: TypeRef<'static>,
        parent: &str,
        listed: &[ListedField<'_>],
        missing: &mut BTreeSet<String>,
    ) {
        match owner.shape() {
            Shape::List { .. } => self.walk(owner.item(), parent, listed, missing),
            Shape::Struct { fields, .. } => {
                for name in fields.iter().map(|field| &*field.name) {
                    let path = format!("{parent}.{name}");
                    let is_whole = self
                        .whole
                        .split(' ')
                        .any(|whole| whole == name || whole == path);
                    // Two types are the same if they share one shape in the schema.
                    let found = listed.iter().find(|field| {
                        field.name == name && std::ptr::eq(field.owner.shape(), owner.shape())
                    });
                    let Some(field) = found else {
                        missing.insert(path);
                        continue;
                    };
                    if field.verdict == self.supported && !is_whole {
                        self.walk(owner.child(name).unwrap(), name, listed, missing);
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
fn an_unlisted_field_is_reported() {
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
