//! Converts the Ingresses of `extensions/v1beta1` and `networking.k8s.io/v1beta1`. Their backends
//! have the flat fields `serviceName` and `servicePort`, and `pathType` is optional.

use serde_json::{Map, Value, json};

use crate::catalog::conversion::Conversion;

pub const V1BETA1: Conversion = Conversion {
    to_storage: |object| {
        rename_in_spec(object, "backend", "defaultBackend");
        for_each_backend(object, nest);
        for path in paths(object) {
            path.entry("pathType")
                .or_insert("ImplementationSpecific".into());
        }
        Ok(())
    },
    from_storage: |object| {
        for_each_backend(object, flatten);
        rename_in_spec(object, "defaultBackend", "backend");
    },
    // The Kubernetes releases that deprecated and removed these versions.
    ended: Some(("1.19", "1.22")),
};

type Members = Map<String, Value>;

fn spec(object: &mut Members) -> Option<&mut Members> {
    object.get_mut("spec")?.as_object_mut()
}

fn rename_in_spec(object: &mut Members, from: &str, to: &str) {
    if let Some(spec) = spec(object)
        && let Some(value) = spec.remove(from)
    {
        spec.insert(to.to_owned(), value);
    }
}

fn paths(object: &mut Members) -> impl Iterator<Item = &mut Members> {
    let rules = spec(object).and_then(|spec| spec.get_mut("rules")?.as_array_mut());
    let paths = rules
        .into_iter()
        .flatten()
        .filter_map(|rule| rule.pointer_mut("/http/paths")?.as_array_mut());
    paths.flatten().filter_map(Value::as_object_mut)
}

fn for_each_backend(object: &mut Members, change: fn(&mut Members)) {
    let default = spec(object).and_then(|spec| spec.get_mut("defaultBackend")?.as_object_mut());
    if let Some(backend) = default {
        change(backend);
    }
    paths(object)
        .filter_map(|path| path.get_mut("backend")?.as_object_mut())
        .for_each(change);
}

/// Replaces `serviceName` and `servicePort` by the nested field `service`.
fn nest(backend: &mut Members) {
    let mut service = Members::new();
    if let Some(name) = backend.remove("serviceName") {
        service.insert("name".into(), name);
    }
    if let Some(port) = backend.remove("servicePort") {
        let field = if port.is_string() { "name" } else { "number" };
        service.insert("port".into(), json!({field: port}));
    }
    if !service.is_empty() {
        backend.insert("service".into(), service.into());
    }
}

/// The reverse of [`nest`].
fn flatten(backend: &mut Members) {
    let Some(service) = backend.remove("service") else {
        return;
    };
    let port = service
        .pointer("/port/name")
        .or(service.pointer("/port/number"));
    if let Some(name) = service.get("name") {
        backend.insert("serviceName".to_owned(), name.clone());
    }
    if let Some(port) = port {
        backend.insert("servicePort".to_owned(), port.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_survive_a_round_trip() {
        let ingress = |default_key: &str, default_backend: Value, path_backend: Value| {
            let path = json!({"pathType": "Exact", "backend": path_backend});
            let object = json!({"spec": {default_key: default_backend, "rules": [{"http": {"paths": [path]}}]}});
            object.as_object().unwrap().clone()
        };
        let old = ingress(
            "backend",
            json!({"serviceName": "a", "servicePort": 80}),
            json!({"serviceName": "b", "servicePort": "web"}),
        );
        let new = ingress(
            "defaultBackend",
            json!({"service": {"name": "a", "port": {"number": 80}}}),
            json!({"service": {"name": "b", "port": {"name": "web"}}}),
        );
        let mut object = old.clone();
        (V1BETA1.to_storage)(&mut object).unwrap();
        assert_eq!(object, new);
        (V1BETA1.from_storage)(&mut object);
        assert_eq!(object, old);
    }
}
