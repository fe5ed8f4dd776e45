//! Predicts whether encoding and decoding an object would change it, so that the round trip can be
//! skipped.
//!
//! A round trip can change an object in two ways:
//!
//! - Encoding truncates a `Time` to seconds, and a `MicroTime` to microseconds. [`is_exact`] checks
//!   that no time has a finer fraction.
//! - Decoding a request drops empty lists and maps. `has_empty_collection` searches for those.
//!
//! The prediction is conservative: a part that is not examined counts as a change if it is set.

use caravel_schema::tree::{Shape, TypeRef};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ContainerStatus, Endpoints, Event, Node, Pod, PodSpec, PodStatus, PodTemplateSpec,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};

use crate::object::Object;

/// Whether encoding this object as JSON and decoding it gives an equal object. Only the kinds that
/// are written most often are examined, and any other kind gives `false`. The functions that are
/// named after a kind or a part of an object, such as `pod` and `metadata`, answer the same
/// question for that part.
pub fn is_exact(object: &dyn Object) -> bool {
    // This is false if the object is not a `K`, so at most one of the calls below can be true.
    fn check<K: 'static>(object: &dyn Object, is_exact: fn(&K) -> bool) -> bool {
        object.typed().is_some_and(is_exact)
    }
    metadata(object.meta())
        && (check(object, pod)
            || check(object, lease)
            || check(object, event)
            || check(object, node)
            || check(object, replica_set)
            || check(object, deployment)
            || check(object, daemon_set)
            || check(object, job)
            // These two kinds have no times outside their metadata.
            || check::<EndpointSlice>(object, |_| true)
            || check::<Endpoints>(object, |_| true))
}

/// Whether the time is a whole number of `nanoseconds`. A time before 1970 gives `false`.
fn is_multiple(at: Timestamp, nanoseconds: i32) -> bool {
    at >= Timestamp::UNIX_EPOCH && at.subsec_nanosecond() % nanoseconds == 0
}

fn is_whole_seconds(time: &Option<Time>) -> bool {
    time.iter().all(|time| is_multiple(time.0, 1_000_000_000))
}

fn is_whole_microseconds(time: &Option<MicroTime>) -> bool {
    time.iter().all(|time| is_multiple(time.0, 1000))
}

fn all<T>(list: &Option<Vec<T>>, is_exact: impl Fn(&T) -> bool) -> bool {
    list.iter().flatten().all(is_exact)
}

fn metadata(meta: &ObjectMeta) -> bool {
    // The times in `managedFields` are not examined.
    meta.managed_fields.is_none()
        && is_whole_seconds(&meta.creation_timestamp)
        && is_whole_seconds(&meta.deletion_timestamp)
}

fn pod(pod: &Pod) -> bool {
    pod.spec.iter().all(pod_spec) && pod.status.iter().all(pod_status)
}

fn template(template: &PodTemplateSpec) -> bool {
    template.metadata.iter().all(metadata) && template.spec.iter().all(pod_spec)
}

fn pod_spec(spec: &PodSpec) -> bool {
    // The claim template of an ephemeral volume has metadata with times, which are not examined.
    all(&spec.volumes, |volume| volume.ephemeral.is_none())
}

fn pod_status(status: &PodStatus) -> bool {
    is_whole_seconds(&status.start_time)
        && status.volume_health.is_none()
        && all(&status.conditions, |condition| {
            is_whole_seconds(&condition.last_probe_time)
                && is_whole_seconds(&condition.last_transition_time)
        })
        && all(&status.container_statuses, container)
        && all(&status.init_container_statuses, container)
        && all(&status.ephemeral_container_statuses, container)
}

fn container(status: &ContainerStatus) -> bool {
    status.state.iter().chain(&status.last_state).all(|state| {
        let mut terminated = state.terminated.iter();
        state
            .running
            .iter()
            .all(|run| is_whole_seconds(&run.started_at))
            && terminated
                .all(|run| is_whole_seconds(&run.started_at) && is_whole_seconds(&run.finished_at))
    })
}

fn lease(lease: &Lease) -> bool {
    lease.spec.iter().all(|spec| {
        is_whole_microseconds(&spec.acquire_time) && is_whole_microseconds(&spec.renew_time)
    })
}

fn event(event: &Event) -> bool {
    let mut series = event.series.iter();
    is_whole_seconds(&event.first_timestamp)
        && is_whole_seconds(&event.last_timestamp)
        && is_whole_microseconds(&event.event_time)
        && series.all(|series| is_whole_microseconds(&series.last_observed_time))
}

fn node(node: &Node) -> bool {
    let mut spec = node.spec.iter();
    spec.all(|spec| all(&spec.taints, |taint| is_whole_seconds(&taint.time_added)))
        && node.status.iter().all(|status| {
            all(&status.conditions, |condition| {
                is_whole_seconds(&condition.last_heartbeat_time)
                    && is_whole_seconds(&condition.last_transition_time)
            })
        })
}

fn replica_set(set: &ReplicaSet) -> bool {
    set.spec.template.iter().all(template)
        && set.status.iter().all(|status| {
            all(&status.conditions, |condition| {
                is_whole_seconds(&condition.last_transition_time)
            })
        })
}

fn deployment(deployment: &Deployment) -> bool {
    template(&deployment.spec.template)
        && deployment.status.iter().all(|status| {
            all(&status.conditions, |condition| {
                is_whole_seconds(&condition.last_update_time)
                    && is_whole_seconds(&condition.last_transition_time)
            })
        })
}

fn daemon_set(set: &DaemonSet) -> bool {
    template(&set.spec.template) && set.status.iter().all(|status| status.conditions.is_none())
}

fn job(job: &Job) -> bool {
    job.spec.iter().all(|spec| template(&spec.template))
        && job.status.iter().all(|status| {
            is_whole_seconds(&status.start_time)
                && is_whole_seconds(&status.completion_time)
                && all(&status.conditions, |condition| {
                    is_whole_seconds(&condition.last_probe_time)
                        && is_whole_seconds(&condition.last_transition_time)
                })
        })
}

/// Whether `json` has an empty list or an empty map. An empty struct is neither. The JSON must have
/// no whitespace, as the encoder writes it.
pub(crate) fn has_empty_collection(json: &[u8], ty: TypeRef<'_>) -> bool {
    // `path` has an item for each open object or list: the last string before its bracket. At the
    // `{}` in `{"volumes":[{"emptyDir":{}}]}`, it is `["", "volumes", "volumes", "emptyDir"]`.
    let mut path: Vec<&[u8]> = Vec::with_capacity(16);
    let mut last_string: &[u8] = b"";
    let mut rest = json;
    while let [byte, tail @ ..] = rest {
        rest = tail;
        match (*byte, tail.first()) {
            // Skip to the closing quote, so that brackets in a string are ignored.
            (b'"', _) => {
                let Some(end) = closing_quote(tail) else {
                    return true;
                };
                (last_string, rest) = (&tail[..end], &tail[end + 1..]);
            }
            (b'[', Some(b']')) => return true,
            (b'{' | b'[', next) => {
                path.push(last_string);
                // `{}` is an empty map, unless the schema has a struct at this path.
                if next == Some(&b'}') && !is_struct(ty, &path[1..]) {
                    return true;
                }
            }
            (b'}' | b']', _) => _ = path.pop(),
            _ => {}
        }
    }
    false
}

/// The offset of the first quote that is not escaped.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    for (offset, byte) in text.iter().enumerate() {
        if is_escaped {
            is_escaped = false;
        } else if *byte == b'\\' {
            is_escaped = true;
        } else if *byte == b'"' {
            return Some(offset);
        }
    }
    None
}

/// Whether the schema `ty` has a struct at `path`.
fn is_struct(ty: TypeRef<'_>, path: &[&[u8]]) -> bool {
    let found = path.iter().try_fold(ty, |ty, key| match ty.shape() {
        Shape::List { .. } => Some(ty.item()),
        _ => ty.child(str::from_utf8(key).ok()?),
    });
    matches!(found.map(TypeRef::shape), Some(Shape::Struct { .. }))
}

#[cfg(test)]
mod tests;
