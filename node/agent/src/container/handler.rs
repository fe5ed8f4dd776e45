//! The OCI runtime that a pod's RuntimeClass names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{NodeRuntimeHandler, NodeRuntimeHandlerFeatures, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::context::NodeContext;
use crate::sources::api::told;

/// Each program in it is the handler of its name. `default` also runs the pods without a class.
const DIRECTORY: &str = "/etc/caravel/runtimes";
/// Names for ordinary Linux containers, which the node runs itself unless the directory has one.
const BUILT_IN: [&str; 4] = ["caravel", "crun", "runc", "youki"];

/// None for the node's own. A pod that asks for a sandbox such as gVisor's must not run as an ordinary container.
pub(crate) async fn runtime(context: &NodeContext, pod: &Pod) -> Result<Option<PathBuf>, String> {
    let name = (pod.spec.as_ref()).and_then(|spec| spec.runtime_class_name.as_deref());
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(default());
    };
    let classes = caravel_client::Api::<RuntimeClass>::all(context.api.client());
    let class = context.api.request(classes.get(name)).await;
    let class = class.map_err(|error| format!("read RuntimeClass {name:?}: {}", told(&error)))?;
    find(Path::new(DIRECTORY), &class.handler)
}

/// The external runtime of pods without a class.
pub(crate) fn default() -> Option<PathBuf> {
    let default = Path::new(DIRECTORY).join("default");
    default.symlink_metadata().is_ok().then_some(default)
}

/// The Node's `status.runtimeHandlers`. The default one has no name. What an external runtime can do is unknown.
pub(crate) fn all() -> Vec<NodeRuntimeHandler> {
    let mut external = installed(Path::new(DIRECTORY));
    external.extend(default().map(|_| String::new()));
    let built_in = BUILT_IN.into_iter().chain([""]).map(String::from);
    let names = BTreeSet::from_iter(built_in.chain(external.clone()));
    let handler = |name: String| NodeRuntimeHandler {
        features: (!external.contains(&name)).then_some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(true),
            user_namespaces: Some(true),
        }),
        name: Some(name),
    };
    names.into_iter().map(handler).collect()
}

fn installed(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

fn find(directory: &Path, handler: &str) -> Result<Option<PathBuf>, String> {
    let mut names = installed(directory);
    if names.iter().any(|it| it == handler) {
        return Ok(Some(directory.join(handler)));
    }
    if BUILT_IN.contains(&handler) {
        return Ok(None);
    }
    names.extend(BUILT_IN.map(String::from));
    names.sort();
    names.dedup();
    Err(format!(
        "no runtime for {handler:?} is configured: this node has {}; link its program as {}/{handler}",
        names.join(", "),
        directory.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handler_is_a_program_in_the_directory_or_built_in() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, crun) = (directory.path(), directory.path().join("crun"));
        std::os::unix::fs::symlink("/uninstalled", &crun).unwrap();
        assert_eq!(find(directory, "crun"), Ok(Some(crun)));
        assert_eq!(find(directory, "runc"), Ok(None));
        for handler in ["runsc", "../crun", ""] {
            assert!(
                find(directory, handler)
                    .unwrap_err()
                    .contains("has caravel, crun, runc, youki;")
            );
        }
    }
}
