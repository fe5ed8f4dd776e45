//! Enforces `runAsNonRoot` from the pod's security context and the image's `USER`.
//!
//! The image's passwd file is not read here, so a non-numeric user cannot be verified and is
//! refused. Follows `verifyRunAsNonRoot` of pkg/kubelet/kuberuntime.

use caravel_runtime::UserSpec;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::container::label::pod_format;

/// Returns the kubelet's message if `container` must not run as root, and `user` may be root.
pub(super) fn violation(pod: &Pod, container: &Container, user: &UserSpec) -> Option<String> {
    let of_container = container.security_context.as_ref();
    let of_pod = pod.spec.as_ref()?.security_context.as_ref();
    let is_required = of_container
        .and_then(|context| context.run_as_non_root)
        .or_else(|| of_pod?.run_as_non_root)?;
    let reason = reason(user).filter(|_| is_required)?;
    let (pod, container) = (pod_format(pod), &container.name);
    Some(format!("{reason} (pod: \"{pod}\", container: {container})"))
}

fn reason(user: &UserSpec) -> Option<String> {
    if let Some(uid) = user.uid {
        return (uid == 0).then(|| "container's runAsUser breaks non-root policy".to_owned());
    }
    // `user.image` is the image's `USER`, in the form `user` or `user:group`.
    let name = user.image.split(':').next().unwrap_or_default();
    // The number is parsed as the runtime parses it, so `00` and `+0` are root too.
    let fault = match (name, name.parse::<u32>()) {
        ("" | "root", _) | (_, Ok(0)) => "will run as root".to_owned(),
        // setresuid(2) takes this ID to mean "unchanged", which would leave the process as root.
        (_, Ok(u32::MAX)) => format!("has an invalid user id ({name})"),
        (_, Ok(_)) => return None,
        (_, Err(_)) => format!("has non-numeric user ({name}), cannot verify user is non-root"),
    };
    Some(format!("container has runAsNonRoot and image {fault}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_root_is_accepted() {
        // Each row has the image's user, `runAsUser`, and a part of the refusal.
        for (image, uid, refusal) in [
            ("1000:0", None, None),
            ("root", Some(1000), None),
            ("1000", Some(0), Some("breaks non-root policy")),
            ("", None, Some("will run as root")),
            ("root:1000", None, Some("will run as root")),
            ("00", None, Some("will run as root")),
            ("+0:1000", None, Some("will run as root")),
            ("4294967295", None, Some("invalid user id")),
            ("4294967296", None, Some("cannot verify")),
            ("nginx", None, Some("non-numeric user (nginx)")),
        ] {
            let user = UserSpec {
                image: image.into(),
                uid,
                ..UserSpec::default()
            };
            match (reason(&user), refusal) {
                (Some(reason), Some(part)) => assert!(reason.contains(part), "{image}: {reason}"),
                (reason, refusal) => assert_eq!(reason.as_deref(), refusal, "{image}"),
            }
        }
    }
}
