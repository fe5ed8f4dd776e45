//! Finds *tolerated* errors in the spec of a pod or template. Kubernetes rejects these errors.
//! Caravel only warns of them, because an earlier release accepted them. Follows `ValidatePodSpec`.

use caravel_pod::resources::{self, parse_limits, parse_requests};
use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::{Container, PodSpec, WindowsSecurityContextOptions};

use super::{for_each_item, forbid_empty};
use crate::groups::core::pod::spec::RESTART_POLICIES;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

const MAX_RESTART_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

pub(super) fn check(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    hostname(errors, spec, at);
    forbid_empty(
        errors,
        &at.child("runtimeClassName"),
        &spec.runtime_class_name,
    );
    for_each_item(
        &at.child("resourceClaims"),
        &spec.resource_claims,
        |claim, at| {
            for (field, name) in [
                ("resourceClaimName", &claim.resource_claim_name),
                (
                    "resourceClaimTemplateName",
                    &claim.resource_claim_template_name,
                ),
            ] {
                if let Some(name) = name {
                    errors.required_name(&at.child(field), name, names::dns_subdomain);
                }
            }
        },
    );
    for_each_item(&at.child("volumes"), &spec.volumes, |volume, at| {
        let csi = volume.csi.as_ref();
        if let Some(secret) = csi.and_then(|csi| csi.node_publish_secret_ref.as_ref()) {
            let at = at.child("csi.nodePublishSecretRef.name");
            errors.required_name(&at, &secret.name, names::dns_subdomain);
        }
        let source = volume.ephemeral.as_ref();
        if let Some(template) = source.and_then(|source| source.volume_claim_template.as_ref()) {
            let at = at.child("ephemeral.volumeClaimTemplate.spec.volumeMode");
            forbid_empty(errors, &at, &template.spec.volume_mode);
        }
    });
    for (name, list) in [
        ("containers", Some(&spec.containers)),
        ("initContainers", spec.init_containers.as_ref()),
    ] {
        for_each_item(&at.child(name), list, |item, at| {
            container(errors, item, spec, at)
        });
    }
    windows_options(errors, pod_windows(spec), at);
    host_processes(errors, spec, at);
    pod_resources(errors, spec, &at.child("resources"));
}

fn hostname(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    forbid_empty(
        errors,
        &at.child("hostnameOverride"),
        &spec.hostname_override,
    );
    if non_empty(&spec.hostname_override).is_none() {
        return;
    }
    if spec.host_network == Some(true) {
        let why = "ignored when hostNetwork is true";
        errors.forbidden(&at.child("hostnameOverride"), why);
    }
    if spec.set_hostname_as_fqdn == Some(true) {
        let why = "ignored when hostnameOverride is set";
        errors.forbidden(&at.child("setHostnameAsFQDN"), why);
    }
}

fn container(errors: &mut ErrorList, container: &Container, spec: &PodSpec, at: &FieldPath) {
    let lifecycle = container.lifecycle.as_ref();
    if spec.os.is_none() && lifecycle.is_some_and(|lifecycle| lifecycle.stop_signal.is_some()) {
        errors.forbidden(&at.child("lifecycle.stopSignal"), "needs `spec.os.name`");
    }
    if let Some(context) = &container.security_context {
        let at = at.child("securityContext.procMount");
        forbid_empty(errors, &at, &context.proc_mount);
    }
    windows_options(errors, container_windows(container), at);
    if container.restart_policy_rules.is_none() {
        return;
    }
    let policy = container.restart_policy.as_deref();
    errors.one_of(&at.child("restartPolicy"), policy, RESTART_POLICIES);
    let (at, rules) = (
        at.child("restartPolicyRules"),
        &container.restart_policy_rules,
    );
    errors.validate_bounded_list(&at, rules, MAX_RESTART_RULES, |errors, rule, at| {
        let actions = ["Restart", "RestartAllContainers"];
        errors.one_of(&at.child("action"), Some(&rule.action), &actions);
        let at = at.child("exitCodes");
        let Some(codes) = &rule.exit_codes else {
            return errors.required(&at, "");
        };
        errors.one_of(
            &at.child("operator"),
            Some(&codes.operator),
            &["In", "NotIn"],
        );
        // Any exit code is valid, so only their number is checked.
        errors.validate_bounded_list(
            &at.child("values"),
            &codes.values,
            MAX_EXIT_CODES,
            |_, _, _| {},
        );
    });
}

type Windows<'a> = Option<&'a WindowsSecurityContextOptions>;

fn pod_windows(spec: &PodSpec) -> Windows<'_> {
    spec.security_context.as_ref()?.windows_options.as_ref()
}

fn container_windows(container: &Container) -> Windows<'_> {
    container
        .security_context
        .as_ref()?
        .windows_options
        .as_ref()
}

fn windows_options(errors: &mut ErrorList, options: Windows<'_>, at: &FieldPath) {
    let Some(options) = options else { return };
    let at = at.child("securityContext.windowsOptions");
    for (name, value) in [
        ("gmsaCredentialSpec", &options.gmsa_credential_spec),
        ("gmsaCredentialSpecName", &options.gmsa_credential_spec_name),
        ("runAsUserName", &options.run_as_user_name),
    ] {
        forbid_empty(errors, &at.child(name), value);
    }
}

fn host_processes(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    let of_pod = pod_windows(spec).and_then(|options| options.host_process);
    let is_host_process = |container| {
        let own = container_windows(container).and_then(|options| options.host_process);
        own.or(of_pod) == Some(true)
    };
    if of_pod != Some(true) && !containers(spec).any(is_host_process) {
        return;
    }
    if of_pod == Some(false) || !containers(spec).all(is_host_process) {
        errors.forbidden(at, "the pod and its containers differ in hostProcess");
    }
    if spec.host_network != Some(true) {
        errors.required(&at.child("hostNetwork"), "when hostProcess is true");
    }
}

/// Follows `validatePodResourceConsistency`.
fn pod_resources(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    let Some(pod_level) = &spec.resources else {
        return;
    };
    let sums = resources::requests(&PodSpec {
        containers: spec.containers.clone(),
        init_containers: spec.init_containers.clone(),
        ..PodSpec::default()
    });
    // An absent pod-level request gets a default that is at most the limit. So start with the
    // limits, and override them with the requests that are set.
    let mut pod_requests = parse_limits(Some(pod_level));
    pod_requests.extend(parse_requests(Some(pod_level)));
    for (name, amount) in pod_requests {
        if let Some(sum) = sums.get(&name).filter(|sum| **sum > amount) {
            let why = format!("is less than the containers' requests of {sum}");
            errors.invalid(&at.key(&name), amount.to_string(), why);
        }
    }
    for (name, limit) in parse_limits(Some(pod_level)) {
        let exceeds = |container: &Container| {
            let limits = parse_limits(container.resources.as_ref());
            limits
                .get(&name)
                .is_some_and(|container_limit| *container_limit > limit)
        };
        if spec.containers.iter().any(exceeds) {
            let why = "is less than a container's limit";
            errors.invalid(&at.child("limits").key(&name), limit.to_string(), why);
        }
    }
}
