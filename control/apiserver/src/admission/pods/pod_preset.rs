//! Injects the environment variables, volumes and mounts of PodPresets into the new pods that they
//! select. Upstream: plugin/pkg/admission/podpreset of Kubernetes 1.19.

use super::growth;
use crate::admission::{Admission, New, Old};
use caravel_api::pod_preset::PodPreset;
use caravel_api::storage::annotation;
use caravel_api::{ApiError, ObjectMetaExt, Selector};
use caravel_pod::spec::containers_mut;
use k8s_openapi::api::core::v1::{EnvFromSource, Pod};
use std::collections::{HashMap, HashSet};

const PREFIX: &str = "podpreset.admission.kubernetes.io";

/// Applies all matching presets. If a preset conflicts with the pod or with another preset, no
/// preset is applied, and the client gets a warning.
pub(crate) fn apply(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let Some(pod) = write.created::<Pod>(object) else {
        return Ok(());
    };
    let mut presets = write.all::<PodPreset>()?;
    if presets.is_empty()
        || annotation(&pod.metadata, &format!("{PREFIX}/exclude")) == Some("true")
        || annotation(&pod.metadata, "kubernetes.io/config.mirror").is_some()
    {
        return Ok(());
    }
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    presets.retain(|preset| {
        Selector::from_label_selector(Some(&preset.spec.selector))
            .is_ok_and(|selector| selector.matches(&labels))
    });
    let specs: Vec<_> = presets.iter().map(|preset| &preset.spec).collect();
    growth::check_size(write, pod, "PodPreset", &specs)?;
    // Run defaulting again for the fields that the presets add.
    write.needs_defaults = true;
    let mut changed = pod.clone();
    for preset in presets {
        let name = preset.metadata.name();
        if let Err(what) = add(&mut changed, &preset) {
            write.warnings.push(format!(
                "no PodPreset was applied: {name} conflicts with the pod on {what:?}"
            ));
            return Ok(());
        }
        // The part of an annotation's key after the `/` has at most 63 characters, which leaves 53
        // for the preset's name.
        let key = format!("{PREFIX}/podpreset-{name:.53}")
            .trim_end_matches(['-', '.'])
            .to_owned();
        changed.metadata.annotations.get_or_insert_default().insert(
            key,
            preset.metadata.resource_version.clone().unwrap_or_default(),
        );
    }
    *pod = changed;
    Ok(())
}

/// Merges one preset into the pod. The error is the name or mount path on which they conflict.
fn add(pod: &mut Pod, preset: &PodPreset) -> Result<(), String> {
    let (spec, preset) = (pod.spec.get_or_insert_default(), &preset.spec);
    merge(&mut spec.volumes, &preset.volumes, |volume| &volume.name)?;
    for container in containers_mut(spec) {
        merge(&mut container.env, &preset.env, |variable| &variable.name)?;
        merge(
            &mut container.volume_mounts,
            &preset.volume_mounts,
            |mount| &mount.mount_path,
        )?;
        let key = |source: &EnvFromSource| format!("{source:?}");
        let mut known: HashSet<String> = container.env_from.iter().flatten().map(key).collect();
        for source in &preset.env_from {
            let is_new = known.insert(key(source));
            if is_new {
                container
                    .env_from
                    .get_or_insert_default()
                    .push(source.clone());
            }
        }
    }
    Ok(())
}

/// Appends the items of `more` whose key is not in `list` yet. If `list` has a different item with
/// the same key, that key is returned as the error.
fn merge<T: Clone + PartialEq>(
    list: &mut Option<Vec<T>>,
    more: &[T],
    key: fn(&T) -> &String,
) -> Result<(), String> {
    if more.is_empty() {
        return Ok(());
    }
    let list = list.get_or_insert_default();
    let positions = list.iter().enumerate().rev();
    let mut index_by_key: HashMap<String, usize> = positions
        .map(|(at, existing)| (key(existing).clone(), at))
        .collect();
    for item in more {
        // A new key gets the position at which the item is about to be pushed.
        let at = *index_by_key.entry(key(item).clone()).or_insert(list.len());
        match list.get(at) {
            None => list.push(item.clone()),
            Some(existing) if existing == item => {}
            Some(_) => return Err(key(item).clone()),
        }
    }
    Ok(())
}
