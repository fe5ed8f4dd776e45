//! The defaults of pods and pod templates.
//!
//! Some defaults apply only to pods, because a new default in templates would trigger a rollout of
//! every Deployment. Follows `pkg/apis/core/v1/defaults.go` and the generated code that calls it.

use k8s_openapi::api::core::v1::{
    ConfigMapVolumeSource, Container, EnvVar, EphemeralContainer, HTTPGetAction, Lifecycle,
    ObjectFieldSelector, Pod, PodSecurityContext, PodSpec, PodTemplateSpec, Probe, Volume,
    VolumeProjection,
};

use super::image;
use crate::validation::error_list::default_if_empty;
use crate::validation::quantities;

/// The default mode of files in Secret, ConfigMap, downward API and projected volumes.
const FILE_MODE: i32 = 0o644;
/// The default lifetime of a projected service account token.
const TOKEN_SECONDS: i64 = 3600;

/// Sets the defaults that only pods get, and then those that templates get too.
pub fn pod(pod: &mut Pod) {
    let spec = pod.spec.get_or_insert_default();
    for container in spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
    {
        requests_from_limits(container);
    }
    // The pod-level `spec.resources` also gets requests for the resources that have a limit.
    super::pod_level::default_requests_with_limit(spec);
    spec.enable_service_links.get_or_insert(true);
    // As in upstream, a negative grace period becomes one second.
    if let Some(seconds) = &mut spec.termination_grace_period_seconds
        && *seconds < 0
    {
        *seconds = 1;
    }
    if spec.host_network == Some(true) {
        for container in spec
            .containers
            .iter_mut()
            .chain(spec.init_containers.iter_mut().flatten())
        {
            for port in container.ports.iter_mut().flatten() {
                port.host_port.get_or_insert(port.container_port);
            }
        }
    }
    default_spec(spec);
}

pub fn template(template: &mut PodTemplateSpec) {
    template.metadata.get_or_insert_default();
    default_spec(template.spec.get_or_insert_default());
}

fn requests_from_limits(container: &mut Container) {
    let resources = container.resources.get_or_insert_default();
    if let Some(limits) = &resources.limits {
        let requests = resources.requests.get_or_insert_default();
        for (resource, limit) in limits {
            requests
                .entry(resource.clone())
                .or_insert_with(|| limit.clone());
        }
    }
}

fn default_spec(spec: &mut PodSpec) {
    default_if_empty(&mut spec.dns_policy, "ClusterFirst");
    default_if_empty(&mut spec.restart_policy, "Always");
    spec.security_context
        .get_or_insert_with(PodSecurityContext::default);
    spec.termination_grace_period_seconds.get_or_insert(30);
    default_if_empty(&mut spec.scheduler_name, "default-scheduler");
    // Admission may have set `serviceAccountName` after the pod was decoded. The deprecated
    // `serviceAccount` must have the same value.
    spec.service_account.clone_from(&spec.service_account_name);
    quantities::round_up(&mut spec.overhead);
    spec.volumes.iter_mut().flatten().for_each(default_volume);
    spec.containers.iter_mut().for_each(default_container);
    spec.init_containers
        .iter_mut()
        .flatten()
        .for_each(default_container);
    spec.ephemeral_containers
        .iter_mut()
        .flatten()
        .for_each(default_ephemeral_container);
}

fn default_pull_policy(policy: &mut Option<String>, reference: &str) {
    if policy.as_deref().unwrap_or_default().is_empty() {
        let default = if image::is_latest(reference) {
            "Always"
        } else {
            "IfNotPresent"
        };
        *policy = Some(default.to_owned());
    }
}

fn default_container(container: &mut Container) {
    default_pull_policy(
        &mut container.image_pull_policy,
        container.image.as_deref().unwrap_or_default(),
    );
    default_if_empty(
        &mut container.termination_message_path,
        "/dev/termination-log",
    );
    default_if_empty(&mut container.termination_message_policy, "File");
    let resources = container.resources.get_or_insert_default();
    quantities::round_up(&mut resources.limits);
    quantities::round_up(&mut resources.requests);
    for port in container.ports.iter_mut().flatten() {
        default_if_empty(&mut port.protocol, "TCP");
    }
    container.env.iter_mut().flatten().for_each(default_env_var);
    for probe in [
        &mut container.liveness_probe,
        &mut container.readiness_probe,
        &mut container.startup_probe,
    ]
    .into_iter()
    .flatten()
    {
        default_probe(probe);
    }
    if let Some(Lifecycle {
        post_start,
        pre_stop,
        ..
    }) = &mut container.lifecycle
    {
        for handler in [post_start, pre_stop].into_iter().flatten() {
            handler.http_get.iter_mut().for_each(default_http_get);
        }
    }
    if let Some(context) = &mut container.security_context
        && context.proc_mount.as_deref() == Some("")
    {
        context.proc_mount = None;
    }
}

fn default_ephemeral_container(container: &mut EphemeralContainer) {
    default_pull_policy(
        &mut container.image_pull_policy,
        container.image.as_deref().unwrap_or_default(),
    );
    default_if_empty(
        &mut container.termination_message_path,
        "/dev/termination-log",
    );
    default_if_empty(&mut container.termination_message_policy, "File");
    container.resources.get_or_insert_default();
    container.env.iter_mut().flatten().for_each(default_env_var);
}

fn default_env_var(var: &mut EnvVar) {
    let Some(from) = &mut var.value_from else {
        return;
    };
    if let Some(reference) = &mut from.field_ref {
        default_field_ref(reference);
    }
    if let Some(reference) = &mut from.resource_field_ref {
        reference.divisor.get_or_insert_with(unset_divisor);
    }
    if let Some(reference) = &mut from.file_key_ref {
        reference.optional.get_or_insert(false);
    }
}

/// Returns the default `divisor` of a `resourceFieldRef`. The field is not a pointer in Go, so
/// upstream always writes it, as `"0"` if it is unset.
fn unset_divisor() -> k8s_openapi::apimachinery::pkg::api::resource::Quantity {
    k8s_openapi::apimachinery::pkg::api::resource::Quantity("0".to_owned())
}

fn default_field_ref(reference: &mut ObjectFieldSelector) {
    default_if_empty(&mut reference.api_version, "v1");
}

fn default_probe(probe: &mut Probe) {
    for (field, default) in [
        (&mut probe.timeout_seconds, 1),
        (&mut probe.period_seconds, 10),
        (&mut probe.success_threshold, 1),
        (&mut probe.failure_threshold, 3),
    ] {
        if matches!(*field, None | Some(0)) {
            *field = Some(default);
        }
    }
    probe.http_get.iter_mut().for_each(default_http_get);
    if let Some(action) = &mut probe.grpc {
        action.service.get_or_insert_with(String::new);
    }
}

fn default_http_get(action: &mut HTTPGetAction) {
    default_if_empty(&mut action.path, "/");
    default_if_empty(&mut action.scheme, "HTTP");
}

fn default_volume(volume: &mut Volume) {
    if !has_source(volume) {
        volume.empty_dir = Some(Default::default());
    }
    if let Some(source) = &mut volume.secret {
        source.default_mode.get_or_insert(FILE_MODE);
    }
    if let Some(ConfigMapVolumeSource { default_mode, .. }) = &mut volume.config_map {
        default_mode.get_or_insert(FILE_MODE);
    }
    if let Some(source) = &mut volume.downward_api {
        source.default_mode.get_or_insert(FILE_MODE);
        source
            .items
            .iter_mut()
            .flatten()
            .for_each(default_downward_file);
    }
    if let Some(source) = &mut volume.host_path {
        source.type_.get_or_insert_with(String::new);
    }
    if let Some(source) = &mut volume.projected {
        source.default_mode.get_or_insert(FILE_MODE);
        source
            .sources
            .iter_mut()
            .flatten()
            .for_each(default_projection);
    }
    if let Some(source) = &mut volume.image {
        default_pull_policy(
            &mut source.pull_policy,
            source.reference.as_deref().unwrap_or_default(),
        );
    }
    if let Some(source) = &mut volume.iscsi {
        default_if_empty(&mut source.iscsi_interface, "default");
    }
    if let Some(claim) = volume
        .ephemeral
        .as_mut()
        .and_then(|source| source.volume_claim_template.as_mut())
    {
        crate::groups::storage::claim::default_spec(&mut claim.spec);
    }
}

fn default_downward_file(file: &mut k8s_openapi::api::core::v1::DownwardAPIVolumeFile) {
    file.field_ref.iter_mut().for_each(default_field_ref);
    if let Some(reference) = &mut file.resource_field_ref {
        reference.divisor.get_or_insert_with(unset_divisor);
    }
}

fn default_projection(source: &mut VolumeProjection) {
    if let Some(token) = &mut source.service_account_token {
        token.expiration_seconds.get_or_insert(TOKEN_SECONDS);
    }
    if let Some(files) = &mut source.downward_api {
        files
            .items
            .iter_mut()
            .flatten()
            .for_each(default_downward_file);
    }
}

/// Whether the volume has a source, such as `emptyDir`.
pub fn has_source(volume: &Volume) -> bool {
    super::volume::sources(volume).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn defaulted(spec: Value) -> Value {
        let mut object: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        super::super::normalise::pod(&mut object);
        pod(&mut object);
        serde_json::to_value(object.spec).unwrap()
    }

    #[test]
    fn a_minimal_pod_gets_its_defaults() {
        assert_eq!(
            defaulted(json!({"containers": [{"name": "a", "image": "nginx:1.9"}]})),
            json!({
                "containers": [{
                    "name": "a", "image": "nginx:1.9", "imagePullPolicy": "IfNotPresent", "resources": {},
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"
                }],
                "dnsPolicy": "ClusterFirst", "enableServiceLinks": true, "restartPolicy": "Always", "schedulerName": "default-scheduler",
                "securityContext": {}, "terminationGracePeriodSeconds": 30
            })
        );
    }

    #[test]
    fn nested_fields_get_their_defaults() {
        // Each case has a pod spec, a JSON pointer into it, and the value there after defaulting.
        for (spec, pointer, want) in [
            (
                json!({"containers": [{"name": "a", "image": "nginx"}]}),
                "/containers/0/imagePullPolicy",
                json!("Always"),
            ),
            (
                json!({"containers": [{"name": "a", "ports": [{"containerPort": 80}]}]}),
                "/containers/0/ports/0",
                json!({"containerPort": 80, "protocol": "TCP"}),
            ),
            (
                json!({"hostNetwork": true, "containers": [{"name": "a", "ports": [{"containerPort": 80}]}]}),
                "/containers/0/ports/0/hostPort",
                json!(80),
            ),
            (
                json!({"containers": [{"name": "a", "resources": {"limits": {"cpu": "0.5", "memory": "1024Mi"}, "requests": {"cpu": "100m"}}}]}),
                "/containers/0/resources",
                json!({"limits": {"cpu": "500m", "memory": "1Gi"}, "requests": {"cpu": "100m", "memory": "1Gi"}}),
            ),
            (
                json!({"containers": [{"name": "a", "readinessProbe": {"httpGet": {"port": 80}, "initialDelaySeconds": 0}}]}),
                "/containers/0/readinessProbe",
                json!({"failureThreshold": 3, "httpGet": {"path": "/", "port": 80, "scheme": "HTTP"}, "periodSeconds": 10, "successThreshold": 1, "timeoutSeconds": 1}),
            ),
            (
                json!({"containers": [], "volumes": [{"name": "v"}]}),
                "/volumes/0",
                json!({"name": "v", "emptyDir": {}}),
            ),
            (
                json!({"containers": [], "volumes": [{"name": "v", "hostPath": {"path": "/x"}}]}),
                "/volumes/0/hostPath",
                json!({"path": "/x", "type": ""}),
            ),
            (
                json!({"containers": [], "volumes": [{"name": "v", "configMap": {"name": "c"}}]}),
                "/volumes/0/configMap/defaultMode",
                json!(0o644),
            ),
            (
                json!({"containers": [], "volumes": [{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}),
                "/volumes/0/projected",
                json!({"defaultMode": 0o644, "sources": [{"serviceAccountToken": {"expirationSeconds": 3600, "path": "t"}}]}),
            ),
            (
                json!({"containers": [{"name": "a", "env": [{"name": "X", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]}]}),
                "/containers/0/env/0/valueFrom/fieldRef/apiVersion",
                json!("v1"),
            ),
            (
                json!({"serviceAccount": "s", "containers": []}),
                "/serviceAccountName",
                json!("s"),
            ),
            (
                json!({"serviceAccountName": "s", "serviceAccount": "old", "containers": []}),
                "/serviceAccount",
                json!("s"),
            ),
        ] {
            assert_eq!(
                defaulted(spec.clone()).pointer(pointer),
                Some(&want),
                "{spec}"
            );
        }
    }

    #[test]
    fn templates_do_not_get_the_defaults_that_are_only_for_pods() {
        let mut object: PodTemplateSpec = serde_json::from_value(
            json!({"spec": {"containers": [{"name": "a", "resources": {"limits": {"cpu": "1"}}}]}}),
        )
        .unwrap();
        template(&mut object);
        let spec = serde_json::to_value(object.spec).unwrap();
        assert_eq!(spec.pointer("/enableServiceLinks"), None);
        assert_eq!(spec.pointer("/containers/0/resources/requests"), None);
    }

    #[test]
    fn defaulting_twice_changes_nothing() {
        let once = defaulted(
            json!({"containers": [{"name": "a", "image": "x", "tty": false, "livenessProbe": {"exec": {"command": ["x"]}}}], "volumes": [{"name": "v", "secret": {"secretName": "s"}}]}),
        );
        assert_eq!(defaulted(once.clone()), once);
    }
}
