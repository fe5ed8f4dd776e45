//! A container's OCI hooks. Pure.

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
/// For a hook without a time-out of its own.
const TIMEOUT_SECONDS: i64 = 60;

pub(super) fn build(hooks: &[Hook]) -> Result<Option<Hooks>, OciSpecError> {
    let mut stages = BTreeMap::<&str, Vec<_>>::new();
    for it in hooks {
        if !STAGES.contains(&it.stage.as_str()) {
            return Err(OciSpecError::Other(format!("unknown hook {:?}", it.stage)));
        }
        let timeout = it
            .timeout_seconds
            .filter(|it| *it > 0)
            .unwrap_or(TIMEOUT_SECONDS);
        let args = Some(&it.args).filter(|it| !it.is_empty());
        let hook = json!({"path": it.path, "args": args, "env": it.env, "timeout": timeout});
        stages.entry(&it.stage).or_default().push(hook);
    }
    let built = (!stages.is_empty()).then(|| serde_json::from_value(json!(stages)));
    Ok(built.transpose()?)
}
