//! Converts a container's hooks, which are programs on the host, to OCI hooks. It does no I/O.

use std::collections::BTreeMap;

use oci_spec::OciSpecError;
use oci_spec::runtime::Hooks;
use serde_json::json;

use crate::spec::Hook;

const STAGES: [&str; 6] = [
    "prestart",
    "createRuntime",
    "createContainer",
    "startContainer",
    "poststart",
    "poststop",
];
/// The timeout of a hook that has none of its own.
const TIMEOUT_SECONDS: i64 = 60;

pub(super) fn build(hooks: &[Hook]) -> Result<Option<Hooks>, OciSpecError> {
    let mut stages = BTreeMap::<&str, Vec<_>>::new();
    for hook in hooks {
        if !STAGES.contains(&hook.stage.as_str()) {
            return Err(OciSpecError::Other(format!(
                "unknown hook {:?}",
                hook.stage
            )));
        }
        let timeout = hook
            .timeout_seconds
            .filter(|seconds| *seconds > 0)
            .unwrap_or(TIMEOUT_SECONDS);
        let args = Some(&hook.args).filter(|args| !args.is_empty());
        let entry = json!({"path": hook.path, "args": args, "env": hook.env, "timeout": timeout});
        stages.entry(&hook.stage).or_default().push(entry);
    }
    let built = (!stages.is_empty()).then(|| serde_json::from_value(json!(stages)));
    Ok(built.transpose()?)
}
