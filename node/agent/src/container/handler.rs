//! Finds the OCI runtime for a pod's RuntimeClass handler. External runtimes are the programs in the node's runtimes directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use caravel_node_state::api::{Api, message};
use k8s_openapi::api::core::v1::{NodeRuntimeHandler, NodeRuntimeHandlerFeatures, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;

/// The handlers that mean an ordinary Linux container. The built-in runtime serves them, unless the
/// runtimes directory has a program of that name.
const BUILT_IN: [&str; 4] = ["caravel", "crun", "runc", "youki"];

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandlerError {
    #[error("read RuntimeClass {name:?}: {}", message(source))]
    Class {
        name: String,
        source: Box<kube::Error>,
    },
    #[error("no runtime for {handler:?} is configured: this node has {}; link its binary as {}/{handler}", names.join(", "), directory.display())]
    Unknown {
        handler: String,
        names: Vec<String>,
        directory: PathBuf,
    },
}

/// Returns the pod's external runtime, or `None` for the built-in one. An unknown handler is an error, because a pod that requests a
/// sandbox such as gVisor must not run as an ordinary container.
pub(crate) async fn runtime(
    directory: &Path,
    api: &Api,
    pod: &Pod,
) -> Result<Option<PathBuf>, HandlerError> {
    let name = (pod.spec.as_ref()).and_then(|spec| spec.runtime_class_name.as_deref());
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(default(directory));
    };
    let classes = caravel_client::Api::<RuntimeClass>::all(api.client());
    let class = api.request(classes.get(name)).await;
    let class = class.map_err(|error| HandlerError::Class {
        name: name.to_owned(),
        source: Box::new(error),
    })?;
    find(directory, &class.handler)
}

/// The external runtime for pods without a RuntimeClass, if one is installed.
pub(crate) fn default(directory: &Path) -> Option<PathBuf> {
    let default = directory.join("default");
    default.symlink_metadata().is_ok().then_some(default)
}

/// Returns the Node's `status.runtimeHandlers`. The default handler has an empty name. External
/// runtimes report no features, because the node cannot tell what they support.
pub(crate) fn all(directory: &Path) -> Vec<NodeRuntimeHandler> {
    let mut external = installed(directory);
    if default(directory).is_some() {
        external.push(String::new());
    }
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

fn find(directory: &Path, handler: &str) -> Result<Option<PathBuf>, HandlerError> {
    let mut names = installed(directory);
    if names.iter().any(|name| name == handler) {
        return Ok(Some(directory.join(handler)));
    }
    if BUILT_IN.contains(&handler) {
        return Ok(None);
    }
    names.extend(BUILT_IN.map(String::from));
    names.sort();
    names.dedup();
    Err(HandlerError::Unknown {
        handler: handler.to_owned(),
        names,
        directory: directory.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_runtime_comes_from_the_given_directory() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, program) = (directory.path(), directory.path().join("default"));
        assert_eq!(default(directory), None);
        assert!(all(directory)[0].features.is_some());
        std::fs::write(&program, "").unwrap();
        assert_eq!(default(directory), Some(program));
        assert!(all(directory)[0].features.is_none());
    }

    #[test]
    fn a_handler_is_a_program_in_the_directory_or_built_in() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, crun) = (directory.path(), directory.path().join("crun"));
        std::os::unix::fs::symlink("/uninstalled", &crun).unwrap();
        assert_eq!(find(directory, "crun").unwrap(), Some(crun));
        assert_eq!(find(directory, "runc").unwrap(), None);
        for handler in ["runsc", "../crun", ""] {
            assert!(
                find(directory, handler)
                    .unwrap_err()
                    .to_string()
                    .contains("has caravel, crun, runc, youki;")
            );
        }
    }
}
