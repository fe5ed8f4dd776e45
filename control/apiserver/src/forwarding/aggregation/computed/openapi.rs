//! Builds the OpenAPI v3 documents of the built-in metrics APIs, for `kubectl explain`. These API
//! groups are *computed*: their objects are not stored. The documents are built on the first
//! request, and cached.

use super::{ComputedApi, Groups};
use caravel_api::Catalog;
use caravel_schema::openapi::{self, Document};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const SCHEMAS: &str = "#/components/schemas/";

/// The document of each group version that has schemas, by path, such as
/// `apis/metrics.k8s.io/v1beta1`.
pub(crate) fn documents(groups: &Groups) -> &BTreeMap<String, Document> {
    groups.documents.get_or_init(|| {
        let parse = |document: Document| serde_json::from_slice::<Value>(&document.body());
        let core = openapi::v3_document(&Catalog::built_in(), "api/v1").map(parse);
        let mut core = core.and_then(Result::ok).unwrap_or_default();
        let core_schemas = core["components"]["schemas"].take();
        let mut documents = BTreeMap::new();
        for group in groups.iter() {
            for version in group.versions() {
                let Some(document) = of_version(group, version, &core_schemas) else {
                    continue;
                };
                let document = Document::new(document.to_string().into_bytes());
                documents.insert(format!("apis/{}/{version}", group.group()), document);
            }
        }
        documents
    })
}

/// Builds one document, or returns `None` if the group has no schemas. The document also includes
/// each schema in `core_schemas` that the group's schemas refer to.
fn of_version(group: &dyn ComputedApi, version: &str, core_schemas: &Value) -> Option<Value> {
    let mut schemas = group.schemas(version);
    if schemas.is_empty() {
        return None;
    }
    let mut wanted = Vec::new();
    for schema in schemas.values() {
        collect_references(schema, &mut wanted);
    }
    while let Some(name) = wanted.pop() {
        if !schemas.contains_key(&name)
            && let Some(schema) = core_schemas.get(&name)
        {
            collect_references(schema, &mut wanted);
            schemas.insert(name, schema.clone());
        }
    }
    let mut paths = Map::new();
    for resource in group.resources(version) {
        let root = format!("/apis/{}/{version}", group.group());
        let scope_path = if resource.namespaced {
            "/namespaces/{namespace}"
        } else {
            ""
        };
        let kind = json!({"group": group.group(), "version": version, "kind": resource.kind});
        let get_operation = |action| json!({"get": {"x-kubernetes-action": action, "x-kubernetes-group-version-kind": kind, "responses": {"200": {"description": "OK"}}}});
        let collection = format!("{root}{scope_path}/{}", resource.name);
        paths.insert(format!("{collection}/{{name}}"), get_operation("get"));
        paths.insert(collection, get_operation("list"));
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "unversioned"},
        "paths": paths,
        "components": {"schemas": schemas},
    }))
}

/// Appends the names of the schemas that `schema` refers to.
fn collect_references(schema: &Value, found: &mut Vec<String>) {
    let mut targets = Vec::new();
    openapi::references(schema, &mut targets);
    let names = targets
        .into_iter()
        .filter_map(|to| to.strip_prefix(SCHEMAS));
    found.extend(names.map(str::to_owned));
}
