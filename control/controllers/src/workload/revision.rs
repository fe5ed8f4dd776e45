//! Keeps the history of a DaemonSet's or StatefulSet's pod template as ControllerRevisions, for
//! rollouts and rollbacks.
//!
//! Follows `pkg/controller/history` and `pkg/controller/daemon/update.go`. A revision holds the
//! patch that `kubectl rollout undo` sends to restore the template. Revisions are matched by
//! comparing templates; the hash only names them.

use caravel_api::{Kind, ObjectMetaExt, Selector};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::engine::writes::action::Action;
use crate::names;
use crate::query::outline::Outline;
use crate::workload::{adoption, history};

/// The pod label that identifies the pod's revision.
pub const HASH: &str = "controller-revision-hash";

/// A workload's revisions. An `Outline` omits an object's large fields until `whole()` is called.
pub struct Revisions {
    /// The revision of the workload's current template.
    pub current: Outline<ControllerRevision>,
    /// All other revisions, oldest first.
    pub old: Vec<Outline<ControllerRevision>>,
}

/// The result of [`sync`].
pub enum SyncResult {
    /// These writes must be applied first. The next reconcile continues.
    WritesNeeded(Vec<Action>),
    /// The name for the new revision is taken. The caller must increment `collisionCount` in the
    /// workload's status.
    Collision,
    /// The current template has a revision, and that revision has the highest number.
    Ready(Revisions),
}

/// Describes the revision that a workload should have.
pub struct RevisionSpec<'a> {
    pub selector: &'a Selector,
    pub template: &'a PodTemplateSpec,
    /// The workload's `status.collisionCount`.
    pub collisions: Option<i32>,
    /// The revision's label that holds its hash. Each kind of workload uses a different one.
    pub label: &'static str,
    /// The maximum length of a revision's name. A StatefulSet's pods have that name as a label
    /// value.
    pub max_name: usize,
}

/// Finds the revisions of `owner`, and creates, renumbers or adopts them as needed.
pub fn sync<O: Kind>(cluster: &Cluster, owner: &O, wanted: &RevisionSpec<'_>) -> SyncResult {
    let metadata = owner.metadata();
    let namespace = metadata.namespace();
    let candidates = adoption::candidates::<ControllerRevision, O>(cluster, owner, wanted.selector);
    // Every matching orphan may be adopted.
    let claimed = adoption::claim(candidates, owner, wanted.selector, |_| true);
    if !claimed.actions.is_empty() {
        return SyncResult::WritesNeeded(claimed.actions);
    }
    let mut all = claimed.owned;
    all.sort_by_key(|revision| (number(revision), revision.metadata.name.clone()));
    let current = position_of_template(&all, wanted.template).map(|position| all.remove(position));
    let old = all;
    let highest_old_number = old.last().map_or(0, |revision| number(revision));
    let next_number = highest_old_number.saturating_add(1);
    let Some(current) = current else {
        let new = new_revision(owner, wanted, next_number);
        let name = new.metadata.name();
        let taken = cluster.entry(&ControllerRevision::resource_type().key(namespace, name));
        return match taken {
            Some(_) => SyncResult::Collision,
            None => SyncResult::WritesNeeded(vec![Action::create(&new)]),
        };
    };
    // After a rollback, an old revision is current again, and gets the highest number.
    if number(&current) < next_number {
        let renumber = current.update(move |object| object.revision = Some(next_number));
        return SyncResult::WritesNeeded(vec![renumber]);
    }
    SyncResult::Ready(Revisions { current, old })
}

/// Returns the position of the last revision that has the `wanted` template.
fn position_of_template(
    revisions: &[Outline<ControllerRevision>],
    wanted: &PodTemplateSpec,
) -> Option<usize> {
    let wanted_patch = patch(wanted);
    let is_identical =
        |revision: &Outline<ControllerRevision>| revision.whole().data.0 == wanted_patch;
    // Another Caravel release may have encoded the same template differently, so fall back to
    // comparing the decoded templates.
    let is_equivalent = |revision: &Outline<ControllerRevision>| {
        template(&revision.whole()).is_some_and(|stored| history::same_template(&stored, wanted))
    };
    let identical = revisions.iter().rposition(is_identical);
    identical.or_else(|| revisions.iter().rposition(is_equivalent))
}

pub fn number(revision: &ControllerRevision) -> i64 {
    revision.revision.unwrap_or(0)
}

/// The patch that restores the template.
fn patch(template: &PodTemplateSpec) -> Value {
    let mut template = caravel_codec::to_value(template);
    template["$patch"] = "replace".into();
    json!({"spec": {"template": template}})
}

/// The template that a revision restores.
pub fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let template = revision.data.0.pointer("/spec/template")?;
    caravel_codec::from_value(template).ok()
}

fn new_revision<O: Kind>(owner: &O, wanted: &RevisionSpec<'_>, number: i64) -> ControllerRevision {
    let metadata = owner.metadata();
    let hash = history::template_hash(wanted.template, wanted.collisions.unwrap_or(0));
    let pod_metadata = wanted.template.metadata.as_ref();
    let mut labels = pod_metadata
        .and_then(|meta| meta.labels.clone())
        .unwrap_or_default();
    labels.insert(wanted.label.to_owned(), hash.clone());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(revision_name(metadata.name(), &hash, wanted.max_name)),
            namespace: metadata.namespace.clone(),
            labels: Some(labels),
            annotations: metadata.annotations.clone(),
            owner_references: Some(vec![adoption::controller_reference(owner)]),
            ..ObjectMeta::default()
        },
        data: RawExtension(patch(wanted.template)),
        revision: Some(number),
    }
}

/// The name of a revision, of at most `max` bytes. As in upstream, the owner's name is cut to 223
/// characters. It is cut further if the hash would not fit otherwise.
fn revision_name(owner: &str, hash: &str, max: usize) -> String {
    let room_for_owner = max - "-".len() - hash.len();
    let base = names::prefix(owner, room_for_owner.min(223));
    format!("{base}-{hash}")
}

/// Deletes the oldest revisions beyond `limit`, except those for which `is_live` holds because a
/// pod still uses them.
pub fn expire(
    old: &[Outline<ControllerRevision>],
    limit: Option<i32>,
    is_live: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Action> {
    let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(0);
    let surplus = old.len().saturating_sub(limit);
    let unused = old.iter().filter(|revision| !is_live(revision));
    unused
        .take(surplus)
        .map(|revision| Action::delete(&**revision))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;
    use k8s_openapi::api::apps::v1::DaemonSet;

    fn wanted<'a>(set: &'a DaemonSet, selector: &'a Selector) -> RevisionSpec<'a> {
        RevisionSpec {
            selector,
            template: &set.spec.template,
            collisions: None,
            label: HASH,
            max_name: names::MAX_NAME,
        }
    }

    #[test]
    fn a_revision_has_a_valid_name_under_any_owner() {
        let hash = "bcdfghjklm";
        // Each case has the owner's name, the length limit, and the expected part before the hash.
        for (owner, max, expected) in [
            ("a".repeat(52), 63, "a".repeat(52)),
            ("a".repeat(63), 63, "a".repeat(52)),
            ("a".repeat(253), 253, "a".repeat(223)),
            // The cut would leave a dot before the dash, so the dot is dropped.
            ("a".repeat(222) + ".b", 253, "a".repeat(222)),
        ] {
            assert_eq!(
                revision_name(&owner, hash, max),
                format!("{expected}-{hash}")
            );
        }
    }

    fn daemon_set(image: &str) -> DaemonSet {
        serde_json::from_value(json!({"metadata": {"name": "s", "namespace": "a", "uid": "s"},
            "spec": {"selector": {"matchLabels": {"app": "s"}}, "template": {"metadata": {"labels": {"app": "s"}}, "spec": {"containers": [{"name": "c", "image": image}]}}}}))
        .unwrap()
    }

    #[tokio::test]
    async fn each_template_has_one_revision_and_the_current_one_is_the_newest() {
        let revision = |image: &str, number: i64| {
            let set = daemon_set(image);
            let mut revision = new_revision(&set, &wanted(&set, &Selector::nothing()), number);
            revision.metadata.uid = revision.metadata.name.clone();
            json!(revision).to_string()
        };
        let (one, two) = (revision("v1", 1), revision("v2", 2));
        let orphan = one.replace("\"controller\":true", "\"controller\":false");
        let with_empty_field = one.replace("\"image\":", "\"workingDir\":\"\",\"image\":");
        // Each case has a description, the set's image, the existing revisions, and the expected
        // outcome with its revision number.
        for (case, image, revisions, expected) in [
            (
                "an equivalent template matches",
                "v1",
                vec![with_empty_field],
                "ready 1",
            ),
            ("there is no revision yet", "v1", vec![], "create 1"),
            ("a new template", "v2", vec![one.clone()], "create 2"),
            (
                "the newest revision has the template",
                "v2",
                vec![one.clone(), two.clone()],
                "ready 2",
            ),
            (
                "a rollback renumbers the old revision",
                "v1",
                vec![one, two],
                "update 3",
            ),
            (
                "an orphaned revision is adopted",
                "v1",
                vec![orphan],
                "update 1",
            ),
        ] {
            let (store, _) = cluster(&revisions).await;
            let set = daemon_set(image);
            let selector = Selector::from_label_selector(Some(&set.spec.selector)).unwrap();
            let step = sync(&store.snapshot().into(), &set, &wanted(&set, &selector));
            let outcome = match step {
                SyncResult::WritesNeeded(actions) => {
                    match &actions.into_iter().map(Action::built).collect::<Vec<_>>()[..] {
                        [Action::Create { object, .. }] => {
                            format!("create {}", object.to_value()["revision"])
                        }
                        [Action::Update { object, .. }] => {
                            format!("update {}", object.to_value()["revision"])
                        }
                        other => format!("{other:?}"),
                    }
                }
                SyncResult::Collision => "collision".to_owned(),
                SyncResult::Ready(revisions) => format!("ready {}", number(&revisions.current)),
            };
            assert_eq!(outcome, expected, "{case}");
        }
    }
}
