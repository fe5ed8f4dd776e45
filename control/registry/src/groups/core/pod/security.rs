//! Validates the security contexts of pods and containers.
//!
//! Follows `ValidateSecurityContext` and `validatePodSpecSecurityContext` of
//! `pkg/apis/core/validation`.

use k8s_openapi::api::core::v1::{AppArmorProfile, PodSpec, SeccompProfile, SecurityContext};
use serde_json::json;

use super::volume;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

const PROFILES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];

pub fn validate_pod(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    let Some(context) = &spec.security_context else {
        return;
    };
    let context_at = at.child("securityContext");
    for (name, id) in [
        ("fsGroup", context.fs_group),
        ("runAsUser", context.run_as_user),
        ("runAsGroup", context.run_as_group),
    ] {
        if let Some(id) = id {
            errors.report_number_problems(&context_at.child(name), id, names::unix_id(id));
        }
    }
    for (index, group) in context.supplemental_groups.iter().flatten().enumerate() {
        errors.report_number_problems(
            &context_at.child("supplementalGroups").index(index),
            *group,
            names::unix_id(*group),
        );
    }
    if spec.share_process_namespace == Some(true) && spec.host_pid == Some(true) {
        errors.invalid(
            &context_at.child("shareProcessNamespace"),
            true,
            "ShareProcessNamespace and HostPID cannot both be enabled",
        );
    }
    let mut seen = std::collections::BTreeSet::new();
    for (index, sysctl) in context.sysctls.iter().flatten().enumerate() {
        let list = context_at.child("sysctls");
        let item = list.index(index);
        let name_at = item.child("name");
        if sysctl.name.is_empty() {
            errors.required(&name_at, "");
        } else if !is_sysctl(&sysctl.name) {
            errors.invalid(
                &name_at,
                sysctl.name.as_str(),
                "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
            );
        } else if !seen.insert(sysctl.name.as_str()) {
            errors.duplicate(&name_at, sysctl.name.as_str());
        }
        let name = sysctl.name.replace('/', ".");
        if spec.host_network == Some(true) && name.starts_with("net.") {
            errors.invalid(
                &name_at,
                sysctl.name.as_str(),
                "may not be specified when 'hostNetwork' is true",
            );
        } else if spec.host_ipc == Some(true) && is_ipc_sysctl(&name) {
            errors.invalid(
                &name_at,
                sysctl.name.as_str(),
                "may not be specified when 'hostIPC' is true",
            );
        }
    }
    for (name, value, supported) in [
        (
            "fsGroupChangePolicy",
            &context.fs_group_change_policy,
            &["Always", "OnRootMismatch"],
        ),
        (
            "supplementalGroupsPolicy",
            &context.supplemental_groups_policy,
            &["Merge", "Strict"],
        ),
        (
            "seLinuxChangePolicy",
            &context.se_linux_change_policy,
            &["MountOption", "Recursive"],
        ),
    ] {
        if let Some(value) = value.as_deref().filter(|value| !supported.contains(value)) {
            errors.not_supported(&context_at.child(name), value, supported);
        }
    }
    if let Some(profile) = &context.seccomp_profile {
        validate_seccomp(errors, profile, &context_at.child("seccompProfile"));
    }
    if let Some(profile) = &context.app_armor_profile {
        validate_app_armor(errors, profile, &context_at.child("appArmorProfile"));
    }
}

/// A pod with a user namespace (`hostUsers: false`) may not use the host's network, PID or IPC
/// namespace.
pub fn validate_host_users(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    if spec.host_users != Some(false) {
        return;
    }
    for (name, value) in [
        ("hostNetwork", spec.host_network),
        ("HostPID", spec.host_pid),
        ("HostIPC", spec.host_ipc),
    ] {
        if value == Some(true) {
            errors.forbidden(&at.child(name), "when `pod.Spec.HostUsers` is false");
        }
    }
}

/// Rejects Windows options in a pod whose `spec.os` is Linux. Upstream: `validateLinux`.
pub fn validate_linux(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    let mut refuse = |at: &FieldPath| {
        let context = at.child("securityContext");
        errors.forbidden(
            &context.child("windowsOptions"),
            "windows options cannot be set for a linux pod",
        );
    };
    if spec
        .security_context
        .as_ref()
        .is_some_and(|context| context.windows_options.is_some())
    {
        refuse(at);
    }
    for (list, containers) in [
        ("containers", &spec.containers[..]),
        (
            "initContainers",
            spec.init_containers.as_deref().unwrap_or_default(),
        ),
    ] {
        for (index, container) in containers.iter().enumerate() {
            if container
                .security_context
                .as_ref()
                .is_some_and(|context| context.windows_options.is_some())
            {
                refuse(&at.child(list).index(index));
            }
        }
    }
}

fn is_ipc_sysctl(name: &str) -> bool {
    let prefixes = ["kernel.shm", "kernel.msg", "fs.mqueue."];
    prefixes.iter().any(|prefix| name.starts_with(prefix)) || name == "kernel.sem"
}

fn is_sysctl(name: &str) -> bool {
    let is_valid_end = |byte: Option<&u8>| {
        byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    name.len() <= 253
        && name.split(['.', '/']).all(|part| {
            is_valid_end(part.as_bytes().first())
                && is_valid_end(part.as_bytes().last())
                && part.bytes().all(|byte| {
                    byte.is_ascii_lowercase()
                        || byte.is_ascii_digit()
                        || matches!(byte, b'-' | b'_')
                })
        })
}

pub fn validate_container(
    errors: &mut ErrorList,
    context: &SecurityContext,
    host_users: bool,
    at: &FieldPath,
) {
    for (name, id) in [
        ("runAsUser", context.run_as_user),
        ("runAsGroup", context.run_as_group),
    ] {
        if let Some(id) = id {
            errors.report_number_problems(&at.child(name), id, names::unix_id(id));
        }
    }
    if let Some(mount) = context.proc_mount.as_deref() {
        let at = at.child("procMount");
        if !matches!(mount, "Default" | "Unmasked") {
            errors.not_supported(&at, mount, &["Default", "Unmasked"]);
        } else if host_users && mount == "Unmasked" {
            errors.invalid(&at, mount, "`hostUsers` must be false to use `Unmasked`");
        }
    }
    if let Some(profile) = &context.seccomp_profile {
        validate_seccomp(errors, profile, &at.child("seccompProfile"));
    }
    if context.allow_privilege_escalation == Some(false) {
        if context.privileged == Some(true) {
            errors.invalid(
                at,
                json!(context),
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
            );
        }
        let added = context
            .capabilities
            .as_ref()
            .and_then(|capabilities| capabilities.add.as_ref());
        if added.is_some_and(|added| added.iter().any(|name| name == "CAP_SYS_ADMIN")) {
            errors.invalid(at, json!(context), "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN");
        }
    }
    if let Some(profile) = &context.app_armor_profile {
        validate_app_armor(errors, profile, &at.child("appArmorProfile"));
    }
}

fn validate_seccomp(errors: &mut ErrorList, profile: &SeccompProfile, at: &FieldPath) {
    match profile.type_.as_str() {
        "" => errors.required(
            &at.child("type"),
            "type is required when seccompProfile is set",
        ),
        other if !PROFILES.contains(&other) => {
            errors.not_supported(&at.child("type"), other, PROFILES)
        }
        _ => {}
    }
    let path_at = at.child("localhostProfile");
    match (
        profile.type_ == "Localhost",
        profile.localhost_profile.as_deref(),
    ) {
        (true, None) => errors.required(&path_at, "must be set when seccomp type is Localhost"),
        (true, Some(path)) => volume::relative_path_without_parent(errors, path, &path_at),
        (false, Some(_)) => errors.invalid(
            &path_at,
            json!(profile),
            "can only be set when seccomp type is Localhost",
        ),
        (false, None) => {}
    }
}

fn validate_app_armor(errors: &mut ErrorList, profile: &AppArmorProfile, at: &FieldPath) {
    match profile.type_.as_str() {
        "" => errors.required(
            &at.child("type"),
            "type is required when appArmorProfile is set",
        ),
        other if !PROFILES.contains(&other) => {
            errors.not_supported(&at.child("type"), other, PROFILES)
        }
        _ => {}
    }
    let name_at = at.child("localhostProfile");
    match (
        profile.type_ == "Localhost",
        profile.localhost_profile.as_deref(),
    ) {
        (true, None | Some("")) => {
            errors.required(&name_at, "must be set when AppArmor type is Localhost")
        }
        (true, Some(name)) if name.trim() != name => {
            errors.invalid(&name_at, name, "must not be padded with whitespace")
        }
        (false, Some(name)) => errors.invalid(
            &name_at,
            name,
            "can only be set when AppArmor type is Localhost",
        ),
        _ => {}
    }
}
