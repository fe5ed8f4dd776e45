//! Builds a container's environment variables. As in upstream, `env` overrides `envFrom`, and both
//! override the variables for Services.
//!
//! The caller has fetched the ConfigMaps and Secrets, so the only I/O is reading the files of
//! `fileKeyRef`. Follows makeEnvironmentVariables of pkg/kubelet/kubelet_pods.go and
//! pkg/kubelet/envvars.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_volumes::{Facts, FetchedObjects, downward};
use indexmap::IndexMap;
use k8s_openapi::api::core::v1::{Container, EnvVarSource, Pod, Service};

use crate::container::expand::{ExpandError, MAX_ARG_BYTES, MAX_TOTAL_BYTES, expand};

/// Variables by name. The values are bytes, because a Secret's values need not be UTF-8.
pub(crate) type Environment = IndexMap<String, Vec<u8>>;

/// An unresolvable reference or an invalid value. The text is the message of `CreateContainerConfigError`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct EnvError(pub String);

/// Builds the container's environment. `objects` has its ConfigMaps and Secrets, `volumes` has the
/// host paths of the pod's volumes by name, and `facts` has the node's values for the downward API.
pub(crate) fn environment(
    pod: &Pod,
    container: &Container,
    (objects, volumes): (&FetchedObjects, &BTreeMap<String, std::path::PathBuf>),
    services: &[Arc<Service>],
    facts: &Facts,
) -> Result<Environment, EnvError> {
    let namespace = pod.metadata.namespace();
    let links = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.enable_service_links)
        .unwrap_or(true);
    let of_services = service_variables(namespace, links, services);
    let mut result = Bounded::default();
    let mut files = super::env_file::EnvFiles::new(pod, container, volumes);

    // Step 1: `envFrom` adds every key of a ConfigMap or a Secret.
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &source.config_map_ref {
            match objects.config_maps.get(&reference.name) {
                Some(map) => {
                    for (key, value) in map.data.iter().flatten() {
                        result.insert(format!("{prefix}{key}"), value.clone().into())?;
                    }
                }
                None if reference.optional == Some(true) => {}
                None => {
                    return Err(EnvError(format!(
                        "configmap \"{}\" not found",
                        reference.name
                    )));
                }
            }
        }
        if let Some(reference) = &source.secret_ref {
            match objects.secrets.get(&reference.name) {
                Some(secret) => {
                    for (key, value) in secret.data.iter().flatten() {
                        result.insert(format!("{prefix}{key}"), value.0.clone())?;
                    }
                }
                None if reference.optional == Some(true) => {}
                None => return Err(EnvError(format!("secret \"{}\" not found", reference.name))),
            }
        }
    }

    // Step 2: `env` adds single variables, in order.
    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (_, Some(source)) => {
                let value = match &source.file_key_ref {
                    Some(file) => files
                        .value(file)
                        .map_err(|error| EnvError(error.to_string()))?,
                    None => value_from(pod, container, namespace, source, objects, facts)?,
                };
                // An optional reference that cannot be resolved sets no variable.
                let Some(value) = value else { continue };
                value
            }
            // In a literal value, `$(NAME)` refers to an earlier variable, or else to a Service's.
            (value, None) => expand(value.as_deref().unwrap_or_default(), |name| {
                let own = result.variables.get(name).map(Vec::as_slice);
                own.or_else(|| of_services.get(name).map(String::as_bytes))
            })
            .map_err(|error| invalid(&variable.name, error))?,
        };
        // A later variable replaces an earlier one of the same name.
        result.insert(variable.name.clone(), value)?;
    }
    // Step 3: the variables for Services are added, unless their names are taken.
    let mut result = result.variables;
    for (name, value) in of_services {
        result.entry(name).or_insert(value.into());
    }
    check_passable(&result)?;
    Ok(result)
}

/// Checks that Linux can pass each variable to a program.
fn check_passable(variables: &Environment) -> Result<(), EnvError> {
    for (name, value) in variables {
        if value.contains(&0) {
            return Err(invalid(name, ExpandError::Nul));
        }
        // Linux limits the length of each `NAME=VALUE`.
        if name.len() + 1 + value.len() >= MAX_ARG_BYTES {
            return Err(invalid(name, ExpandError::TooLong));
        }
    }
    Ok(())
}

/// An environment that refuses to grow beyond the total size that Linux passes to a program.
#[derive(Default)]
struct Bounded {
    variables: Environment,
    /// The bytes of all names and values that were inserted, including those that were later
    /// replaced.
    produced: usize,
}

impl Bounded {
    fn insert(&mut self, name: String, value: Vec<u8>) -> Result<(), EnvError> {
        self.produced += name.len() + value.len();
        if self.produced > MAX_TOTAL_BYTES {
            return Err(invalid(&name, ExpandError::TooMuch));
        }
        self.variables.insert(name, value);
        Ok(())
    }
}

/// Builds an error that names the variable but never shows its value.
fn invalid(name: &str, error: ExpandError) -> EnvError {
    EnvError(format!("environment variable {name:.256} {error}"))
}

/// Resolves a `valueFrom`. Returns `None` if the reference is optional and its object or key is missing.
fn value_from(
    pod: &Pod,
    container: &Container,
    namespace: &str,
    source: &EnvVarSource,
    objects: &FetchedObjects,
    facts: &Facts,
) -> Result<Option<Vec<u8>>, EnvError> {
    if let Some(field) = &source.field_ref {
        return downward::field(pod, &field.field_path, facts)
            .map(|value| Some(value.into()))
            .map_err(|error| EnvError(error.to_string()));
    }
    if let Some(resource) = &source.resource_field_ref {
        return downward::resource(pod, Some(&container.name), resource, facts)
            .map(|value| Some(value.into()))
            .map_err(|error| EnvError(error.to_string()));
    }
    if let Some(key) = &source.config_map_key_ref {
        let optional = key.optional == Some(true);
        return match objects.config_maps.get(&key.name) {
            None if optional => Ok(None),
            None => Err(EnvError(format!("configmap \"{}\" not found", key.name))),
            Some(map) => match map.data.as_ref().and_then(|data| data.get(&key.key)) {
                None if optional => Ok(None),
                None => Err(EnvError(format!(
                    "couldn't find key {} in ConfigMap {namespace}/{}",
                    key.key, key.name
                ))),
                Some(value) => Ok(Some(value.clone().into())),
            },
        };
    }
    if let Some(key) = &source.secret_key_ref {
        let optional = key.optional == Some(true);
        return match objects.secrets.get(&key.name) {
            None if optional => Ok(None),
            None => Err(EnvError(format!("secret \"{}\" not found", key.name))),
            Some(secret) => match secret.data.as_ref().and_then(|data| data.get(&key.key)) {
                None if optional => Ok(None),
                None => Err(EnvError(format!(
                    "couldn't find key {} in Secret {namespace}/{}",
                    key.key, key.name
                ))),
                Some(value) => Ok(Some(value.0.clone())),
            },
        };
    }
    Err(EnvError(
        "this kind of valueFrom is not supported by this version of Caravel".into(),
    ))
}

/// Returns the `NAME_SERVICE_HOST` and Docker link variables. The `kubernetes` Service always gets
/// them. The Services of `namespace` get them if `links` (`enableServiceLinks`) is true.
///
/// For example, the Service `db` at 10.43.0.5, with the TCP port 5432 named `sql`, gives:
///
/// ```text
/// DB_SERVICE_HOST=10.43.0.5   DB_PORT=tcp://10.43.0.5:5432            DB_PORT_5432_TCP_PROTO=tcp
/// DB_SERVICE_PORT=5432        DB_PORT_5432_TCP=tcp://10.43.0.5:5432   DB_PORT_5432_TCP_PORT=5432
/// DB_SERVICE_PORT_SQL=5432    DB_PORT_5432_TCP_ADDR=10.43.0.5
/// ```
fn service_variables(
    namespace: &str,
    links: bool,
    services: &[Arc<Service>],
) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut selected: Vec<&Arc<Service>> = Vec::new();
    for service in services {
        let meta = &service.metadata;
        let is_api_server = meta.namespace.as_deref() == Some("default")
            && meta.name.as_deref() == Some("kubernetes");
        if is_api_server {
            // Put `default/kubernetes` first, so that a Service of the same name in the pod's
            // namespace overrides its variables.
            selected.insert(0, service);
        } else if links && meta.namespace.as_deref() == Some(namespace) {
            selected.push(service);
        }
    }
    for service in selected {
        let Some(spec) = &service.spec else { continue };
        let Some(ip) = spec
            .cluster_ip
            .as_deref()
            .filter(|ip| !ip.is_empty() && *ip != "None")
        else {
            continue;
        };
        let name = upper(service.metadata.name());
        let Some(ports) = spec.ports.as_ref().filter(|ports| !ports.is_empty()) else {
            continue;
        };
        let host = if ip.contains(':') {
            format!("[{ip}]")
        } else {
            ip.to_owned()
        };
        variables.insert(format!("{name}_SERVICE_HOST"), ip.to_owned());
        variables.insert(format!("{name}_SERVICE_PORT"), ports[0].port.to_string());
        for (index, port) in ports.iter().enumerate() {
            if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                variables.insert(
                    format!("{name}_SERVICE_PORT_{}", upper(port_name)),
                    port.port.to_string(),
                );
            }
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
            if index == 0 {
                variables.insert(format!("{name}_PORT"), url.clone());
            }
            let prefix = format!("{name}_PORT_{}_{}", port.port, protocol.to_uppercase());
            variables.insert(format!("{prefix}_PROTO"), protocol.to_lowercase());
            variables.insert(format!("{prefix}_PORT"), port.port.to_string());
            variables.insert(format!("{prefix}_ADDR"), ip.to_owned());
            variables.insert(prefix, url);
        }
    }
    variables
}

fn upper(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(namespace: &str, name: &str, ip: &str) -> Arc<Service> {
        Arc::new(
            serde_json::from_value(serde_json::json!({"metadata": {"namespace": namespace, "name": name},
                "spec": {"clusterIP": ip, "ports": [{"name": "web", "port": 80, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}}))
            .unwrap(),
        )
    }

    #[test]
    fn values_are_kept_byte_for_byte_and_errors_name_the_variable() {
        use serde_json::json;
        let of_secret =
            json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}});
        let secret = |data: &str| FetchedObjects {
            secrets: [(
                "s".to_owned(),
                Arc::new(serde_json::from_value(json!({"data": {"k": data}})).unwrap()),
            )]
            .into(),
            ..FetchedObjects::default()
        };
        let copy = json!({"name": "B", "value": "<$(A)>"});
        let double = json!({"name": "A", "value": "$(A)$(A)"});
        let copies = (0..200).map(|n| json!({"name": format!("C{n}"), "value": "$(A)"}));
        // Doubling `A` 14 times keeps it within the limit for one variable, but 200 copies of it
        // exceed the total.
        let large = vec![double.clone(); 14].into_iter().chain(copies).collect();
        // `A` comes from a Secret. Each row has the Secret's value in base64, further variables,
        // and the expected value of `B` or a part of the error.
        for (data, more, want) in [
            ("Z3L8bg==", vec![copy], Ok(&b"<gr\xfcn>"[..])),
            ("YQBi", vec![], Err("A contains a NUL byte")),
            ("Z3L8bg==", vec![double; 64], Err("A is longer than")),
            ("Z3L8bg==", large, Err("takes the total above")),
        ] {
            let env = [vec![of_secret.clone()], more].concat();
            let container = serde_json::from_value(json!({"name": "c", "env": env})).unwrap();
            let got = environment(
                &Pod::default(),
                &container,
                (&secret(data), &BTreeMap::new()),
                &[],
                &Facts::default(),
            );
            match want {
                Ok(want) => assert_eq!(got.unwrap()["B"], want),
                Err(want) => assert!(got.unwrap_err().0.contains(want), "{want}"),
            }
        }
    }

    #[test]
    fn sources_apply_in_order_of_precedence() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [{
            "name": "c",
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "m"}}, {"secretRef": {"name": "none", "optional": true}}],
            "env": [
                {"name": "A", "value": "1"}, {"name": "B", "value": "$(A)-$(P_x)-$(WEB_SERVICE_HOST)-$(LATER)"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "K", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "x"}}},
                {"name": "OPT", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "z", "optional": true}}},
                {"name": "A", "value": "2"}, {"name": "WEB_PORT", "value": "mine"}
            ]}]}}))
        .unwrap();
        let objects = FetchedObjects {
            config_maps: [(
                "m".to_owned(),
                Arc::new(serde_json::from_str(r#"{"data":{"x":"cm"}}"#).unwrap()),
            )]
            .into(),
            ..FetchedObjects::default()
        };
        let services = [
            service("n", "web", "10.43.0.5"),
            service("default", "kubernetes", "10.43.0.1"),
            service("other", "no", "10.43.0.9"),
            service("n", "headless", "None"),
        ];
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let env = environment(
            &pod,
            container,
            (&objects, &BTreeMap::new()),
            &services,
            &Facts::default(),
        )
        .unwrap();
        for (name, want) in [
            ("P_x", Some("cm")),
            ("A", Some("2")),
            ("B", Some("1-cm-10.43.0.5-$(LATER)")),
            ("NAME", Some("p")),
            ("K", Some("cm")),
            ("OPT", None),
            ("WEB_PORT", Some("mine")),
            ("WEB_SERVICE_PORT_WEB", Some("80")),
            ("WEB_PORT_53_UDP", Some("udp://10.43.0.5:53")),
            ("KUBERNETES_SERVICE_HOST", Some("10.43.0.1")),
            ("KUBERNETES_PORT_80_TCP_ADDR", Some("10.43.0.1")),
            ("NO_SERVICE_HOST", None),
            ("HEADLESS_PORT", None),
        ] {
            assert_eq!(
                env.get(name).map(Vec::as_slice),
                want.map(str::as_bytes),
                "{name}"
            );
        }
        let error = environment(
            &pod,
            container,
            (&FetchedObjects::default(), &BTreeMap::new()),
            &[],
            &Facts::default(),
        )
        .unwrap_err();
        assert_eq!(error.0, "configmap \"m\" not found");
    }
}
