//! The mutating phase of admission: runs the MutatingAdmissionPolicies, then the mutating webhooks,
//! one after the other.
//!
//! A *round* is one pass over the policies and webhooks, and a *position* is an index into that
//! sequence. The second round reinvokes those with `reinvocationPolicy: IfNeeded`, if the object
//! changed after their call:
//!
//! ```text
//! round 0   A (IfNeeded) is called, then B adds a sidecar
//! round 1   A is called again; B is not
//! ```

use super::configuration::Phase;
use super::request::{NewAndOld, Request};
use super::{policy, webhook};
use caravel_api::ApiError;
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;

/// Tracks which policies and webhooks must be reinvoked, because they have not seen the latest
/// object.
#[derive(Default)]
pub(crate) struct Rounds {
    /// The number of finished rounds.
    finished: usize,
    /// The number of times that the object has been changed.
    changes: usize,
    /// For each position with `reinvocationPolicy: IfNeeded`, the value of `changes` when its call
    /// returned.
    changes_seen: HashMap<usize, usize>,
}

impl Rounds {
    pub(crate) const COUNT: usize = 2;

    /// Records that a built-in admission plugin has changed the object between two rounds.
    pub(crate) fn changed(&mut self) {
        self.changes += 1;
    }

    /// Whether the policy or webhook at `position` must be called in the current round.
    fn is_due(&self, position: usize) -> bool {
        self.finished == 0
            || self
                .changes_seen
                .get(&position)
                .is_some_and(|changes_seen| *changes_seen < self.changes)
    }

    fn record_call(&mut self, position: usize, has_changed: bool, may_reinvoke: bool) {
        self.changes += usize::from(has_changed);
        if may_reinvoke {
            self.changes_seen.insert(position, self.changes);
        }
    }
}

/// Runs one round. Returns the updated objects, or `None` if no policy or webhook changed the new
/// object.
pub(super) async fn round(
    request: &Request<'_>,
    phase: &Phase,
    mut objects: Arc<NewAndOld>,
    rounds: &mut Rounds,
) -> Result<Option<Arc<NewAndOld>>, ApiError> {
    let changes_before = rounds.changes;
    for (position, (policy, binding)) in phase.policies.iter().enumerate() {
        // A deletion has no new object to mutate.
        if !rounds.is_due(position) || objects.new.is_null() {
            continue;
        }
        let Some((mutated, has_changed)) =
            policy::mutation::mutate(request, policy, binding, &objects).await?
        else {
            continue;
        };
        if has_changed {
            objects = with_mutation(request, &objects, &mutated).await?;
        }
        rounds.record_call(position, has_changed, policy.reinvokes_if_needed);
    }
    for (index, hook) in phase.webhooks.iter().enumerate() {
        let position = phase.policies.len() + index;
        if !rounds.is_due(position) {
            continue;
        }
        // If the webhook applies, `versioned` has the objects in the API version that it expects.
        let Some(versioned) = webhook::objects_if_matched(request, hook, &objects).await? else {
            continue;
        };
        let call_id = format!("round_{}_index_{index}", rounds.finished);
        let patched = webhook::call(request, hook, &versioned, &call_id)
            .await?
            .filter(|patched| *patched != versioned.new);
        let audit_record = json!({"configuration": hook.configuration, "webhook": hook.spec.name, "mutated": patched.is_some()});
        request.annotate(
            format!("mutation.webhook.admission.k8s.io/{call_id}"),
            &audit_record.to_string(),
        );
        let may_reinvoke = hook.spec.reinvocation_policy.as_deref() == Some("IfNeeded");
        rounds.record_call(position, patched.is_some(), may_reinvoke);
        if let Some(patched) = patched {
            let mutated = NewAndOld::new(versioned.version.clone(), patched, versioned.old.clone());
            objects = with_mutation(request, &objects, &mutated).await?;
        }
    }
    rounds.finished += 1;
    Ok((rounds.changes > changes_before).then_some(objects))
}

/// Returns a copy of `objects` whose new object is `mutated.new`, converted to the API version of
/// `objects`.
async fn with_mutation(
    request: &Request<'_>,
    objects: &NewAndOld,
    mutated: &NewAndOld,
) -> Result<Arc<NewAndOld>, ApiError> {
    let without_old = NewAndOld::new(mutated.version.clone(), mutated.new.clone(), Arc::default());
    let converted = request.in_version(&without_old, &objects.version).await?;
    Ok(NewAndOld::new(
        objects.version.clone(),
        converted.new.clone(),
        objects.old.clone(),
    ))
}
