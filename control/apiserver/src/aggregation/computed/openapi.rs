//! OpenAPI v3 documents of the computed API groups, for `kubectl explain`. Built on the first request and cached.

use super::{ComputedApi, Groups};
use caravel_api::Catalog;
use caravel_schema::openapi::{self, Document};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const SCHEMAS: &str = "#/components/schemas/";

/// Of each group version that describes itself, by path: `apis/metrics.k8s.io/v1beta1`.
pub(crate) fn documents(groups: &Groups) -> &BTreeMap<String, Document> {
    groups.documents.get_or_init(|| {
        let parse = |document: Document| serde_json::from_slice::<Value>(&document.body());
        let core = openapi::v3_document(&Catalog::built_in(), "api/v1").map(parse);
        let mut core = core.and_then(Result::ok).unwrap_or_default();
        let known = core["components"]["schemas"].take();
        let mut documents = BTreeMap::new();
        for group in groups.iter() {
            for version in group.versions() {
                let Some(document) = of_version(group, version, &known) else {
                    continue;
                };
                let document = Document::new(document.to_string().into_bytes());
                documents.insert(format!("apis/{}/{version}", group.group()), document);
            }
        }
        documents
    })
}

/// None for a group that describes nothing. `known` are the definitions that it may refer to.
fn of_version(group: &dyn ComputedApi, version: &str, known: &Value) -> Option<Value> {
    let mut schemas = group.schemas(version);
    if schemas.is_empty() {
        return None;
    }
    let mut wanted = Vec::new();
    schemas
        .values()
        .for_each(|schema| references(schema, &mut wanted));
    while let Some(name) = wanted.pop() {
        if let Some(schema) = known.get(&name).filter(|_| !schemas.contains_key(&name)) {
            references(schema, &mut wanted);
            schemas.insert(name, schema.clone());
        }
    }
    let mut paths = Map::new();
    for one in group.resources(version) {
        let root = format!("/apis/{}/{version}", group.group());
        let place = if one.namespaced {
            "/namespaces/{namespace}"
        } else {
            ""
        };
        let kind = json!({"group": group.group(), "version": version, "kind": one.kind});
        let read = |action| json!({"get": {"x-kubernetes-action": action, "x-kubernetes-group-version-kind": kind, "responses": {"200": {"description": "OK"}}}});
        let collection = format!("{root}{place}/{}", one.name);
        paths.insert(format!("{collection}/{{name}}"), read("get"));
        paths.insert(collection, read("list"));
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": paths,
        "components": {"schemas": schemas},
    }))
}

/// The definitions that a schema refers to.
fn references(schema: &Value, found: &mut Vec<String>) {
    let mut targets = Vec::new();
    openapi::references(schema, &mut targets);
    let names = targets
        .into_iter()
        .filter_map(|to| to.strip_prefix(SCHEMAS));
    found.extend(names.map(str::to_owned));
}
