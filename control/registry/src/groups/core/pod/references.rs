//! Validates that a `fileKeyRef` names an `emptyDir` volume, and that `bindMountOptions` are known.
//! Only a new pod is refused for these errors. Earlier releases stored pods and templates with such
//! errors, and those objects must stay writable.

use caravel_pod::spec::BIND_MOUNT_OPTIONS;
use k8s_openapi::api::core::v1::{Container, PodSpec};

use crate::validation::error_list::{ErrorList, FieldPath};

pub(crate) fn validate(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    for (list, containers) in [("initContainers", inits), ("containers", &spec.containers)] {
        for (index, container) in containers.iter().enumerate() {
            validate_container(errors, spec, container, &at.child(list).index(index));
        }
    }
}

fn validate_container(
    errors: &mut ErrorList,
    spec: &PodSpec,
    container: &Container,
    at: &FieldPath,
) {
    for (index, variable) in container.env.iter().flatten().enumerate() {
        let Some(file) =
            (variable.value_from.as_ref()).and_then(|source| source.file_key_ref.as_ref())
        else {
            continue;
        };
        let (env, name) = (at.child("env"), file.volume_name.as_str());
        let variable = env.index(index);
        let at = variable.child("valueFrom.fileKeyRef.volumeName");
        match spec
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == name)
        {
            None => errors.not_found(&at, name),
            Some(volume) if volume.empty_dir.is_none() => {
                errors.invalid(&at, name, "referenced volume must be of type emptyDir")
            }
            Some(_) => {}
        }
    }
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        for option in mount.bind_mount_options.iter().flatten() {
            if !BIND_MOUNT_OPTIONS.contains(&option.as_str()) {
                let why = "must be one of nodev, noexec and nosuid";
                errors.invalid(
                    &at.child("volumeMounts")
                        .index(index)
                        .child("bindMountOptions"),
                    option.as_str(),
                    why,
                );
            }
        }
    }
}
