//! Generates the OpenAPI v2 and v3 documents, which are used by `kubectl explain`, `diff`, `apply`
//! and `create --validate`. A `Catalog` lists the resource types that the server currently serves,
//! including those that CRDs define.
//!
//! The entry points are [`v3_index`], [`v3_document`] and [`v2_document`]. A document with only
//! built-in kinds is generated on first use, and cached. A document with custom resources can be
//! large, so it is not cached, and its body is generated only if a client needs it.
//!
//! Upstream: `k8s.io/kube-openapi/pkg/handler{,3}`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use bytes::Bytes;
use caravel_api::Catalog;
use caravel_api::kinds::{self, KINDS, ResourceType};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512};

use definitions::{BuiltInSchemas, Dialect};
pub use extension::{Extension, references};

mod custom;
mod definitions;
mod extension;
mod gnostic;
mod paths;
mod v2;

#[cfg(test)]
mod tests;

/// The Kubernetes version that the types come from.
const VERSION: &str = "v1.37.0";

/// An API group, a version, and the resource types in them.
type GroupVersion<'a> = (&'a str, &'a str, Vec<&'a ResourceType>);

#[derive(Clone, Debug)]
pub struct Document {
    /// A hash that changes whenever the body does, as unquoted SHA-512 in upper-case hex.
    pub etag: String,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Encoded(Bytes),
    /// A v3 document that is generated on demand.
    LazyV3 {
        catalog: Catalog,
        path: String,
    },
    /// The v2 document, generated on demand.
    LazyV2 {
        catalog: Catalog,
        /// The parts that aggregated API servers contribute.
        extensions: Vec<Extension>,
        /// Whether the body is protobuf instead of JSON.
        protobuf: bool,
    },
}

impl Document {
    /// Wraps an encoded document and computes its hash.
    pub fn new(body: Vec<u8>) -> Document {
        Document {
            etag: hex::encode_upper(Sha512::digest(&body)),
            body: Body::Encoded(body.into()),
        }
    }

    /// Whether the body is already encoded, so that [`body`](Self::body) is cheap.
    pub fn is_encoded(&self) -> bool {
        matches!(self.body, Body::Encoded(_))
    }

    pub fn body(&self) -> Bytes {
        match &self.body {
            Body::Encoded(body) => body.clone(),
            Body::LazyV3 { catalog, path } => generate_v3(catalog, path).to_string().into(),
            Body::LazyV2 {
                catalog,
                extensions,
                protobuf,
            } => generate_v2(catalog, extensions, *protobuf),
        }
    }
}

/// The v3 documents of the built-in kinds, by [`document_path`]. They are generated together,
/// because the index contains the etag of each.
fn built_in_v3() -> &'static BTreeMap<String, Document> {
    static DOCUMENTS: OnceLock<BTreeMap<String, Document>> = OnceLock::new();
    DOCUMENTS.get_or_init(|| {
        let source = BuiltInSchemas::read();
        let mut documents = BTreeMap::new();
        for (group, version, resource_types) in group_versions() {
            let paths = paths::paths(group, version, &resource_types, &|definition| {
                source.has_schema(definition)
            });
            let subresource_schemas = subresource_definitions(&resource_types);
            let schemas = source.definitions(&resource_types, &subresource_schemas, Dialect::V3);
            let document = assemble_v3(paths, schemas).to_string();
            documents.insert(
                document_path(group, version),
                Document::new(document.into_bytes()),
            );
        }
        documents
    })
}

/// The path of a v3 document below `/openapi/v3/`, such as `api/v1` or `apis/apps/v1`.
fn document_path(group: &str, version: &str) -> String {
    paths::root(group, version)
        .trim_start_matches('/')
        .to_owned()
}

fn assemble_v3(paths: Map<String, Value>, schemas: Map<String, Value>) -> Value {
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": VERSION},
        "paths": paths,
        "components": {"schemas": schemas},
    })
}

/// Builds `/openapi/v3`, which lists the URL and hash of every group version's document. `others`
/// has further documents by path, such as those of aggregated API servers.
pub fn v3_index(catalog: &Catalog, others: &BTreeMap<String, Document>) -> Document {
    let mut etags: BTreeMap<String, String> = built_in_v3()
        .iter()
        .chain(others)
        .map(|(path, document)| (path.clone(), document.etag.clone()))
        .collect();
    for (group, version, resource_types) in custom_groups(catalog) {
        let path = document_path(group, version);
        let etag = fingerprint(etags.get(&path), &resource_types);
        etags.insert(path, etag);
    }
    let index: Map<String, Value> = etags
        .into_iter()
        .map(|(path, etag)| {
            let address = format!("/openapi/v3/{path}?hash={etag}");
            (path, json!({"serverRelativeURL": address}))
        })
        .collect();
    Document::new(json!({"paths": index}).to_string().into_bytes())
}

/// Returns `/openapi/v3/<path>`, such as `apis/apps/v1`, if that group version exists. The caller
/// redirects a request whose `?hash=` differs from the document's etag.
pub fn v3_document(catalog: &Catalog, path: &str) -> Option<Document> {
    let built_in = built_in_v3().get(path);
    let Some((_, _, resource_types)) = custom_group_at(catalog, path) else {
        return built_in.cloned();
    };
    Some(Document {
        etag: fingerprint(built_in.map(|document| &document.etag), &resource_types),
        body: Body::LazyV3 {
            catalog: catalog.clone(),
            path: path.to_owned(),
        },
    })
}

/// Returns the custom resources that belong in the v3 document at `path`, if there are any.
fn custom_group_at<'a>(catalog: &'a Catalog, path: &str) -> Option<GroupVersion<'a>> {
    custom_groups(catalog)
        .into_iter()
        .find(|(group, version, _)| document_path(group, version) == path)
}

/// Builds the document at `path`, for a group version that has custom resources.
fn generate_v3(catalog: &Catalog, path: &str) -> Value {
    let Some((group, version, resource_types)) = custom_group_at(catalog, path) else {
        return Value::Null;
    };
    // Start with the built-in schemas that custom resources refer to.
    let mut schemas = custom::common_schemas(Dialect::V3).clone();
    for resource_type in &resource_types {
        schemas.extend(custom::definitions(resource_type, Dialect::V3));
    }
    let has_schema = |definition: &str| schemas.contains_key(definition);
    let paths = paths::paths(group, version, &resource_types, &has_schema);
    let mut merged = assemble_v3(paths, schemas);
    // A CRD may add a kind to a built-in group.
    if let Some(document) = built_in_v3().get(path)
        && let Ok(built_in) = serde_json::from_slice(&document.body())
    {
        merge_json(&mut merged, built_in);
    }
    merged
}

/// Merges `more` into `target`. Objects are merged recursively, and any other value replaces the
/// one in `target`.
fn merge_json(target: &mut Value, more: Value) {
    match (target, more) {
        (Value::Object(target), Value::Object(more)) => {
            for (name, value) in more {
                match target.get_mut(&name) {
                    Some(existing) => merge_json(existing, value),
                    None => {
                        target.insert(name, value);
                    }
                }
            }
        }
        (target, more) => *target = more,
    }
}

/// The media types with which old and new clients request v2 as protobuf.
pub const V2_PROTOBUF_ACCEPTED: &[&str] = &[
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];
/// The `Content-Type` of the response. It is the form without `@`, because `@` is illegal in a
/// media type, and clients reject it in a response.
pub const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Returns `/openapi/v2`, including the `extensions` from aggregated API servers. `protobuf` is set
/// if the client accepts one of [`V2_PROTOBUF_ACCEPTED`]. Otherwise the document is JSON.
pub fn v2_document(catalog: &Catalog, extensions: Vec<Extension>, protobuf: bool) -> Document {
    let built_in = built_in_v2(protobuf);
    let custom = custom_groups(catalog);
    if custom.is_empty() && extensions.is_empty() {
        return built_in.clone();
    }
    let resource_types: Vec<&ResourceType> = custom
        .into_iter()
        .flat_map(|(_, _, resource_types)| resource_types)
        .collect();
    let mut base_etag = built_in.etag.clone();
    for extension in &extensions {
        base_etag += &extension.hash;
    }
    Document {
        etag: fingerprint(Some(&base_etag), &resource_types),
        body: Body::LazyV2 {
            catalog: catalog.clone(),
            extensions,
            protobuf,
        },
    }
}

/// The v2 document of the built-in kinds. Gnostic is the protobuf encoding of OpenAPI.
fn built_in_v2(protobuf: bool) -> &'static Document {
    static JSON: OnceLock<Document> = OnceLock::new();
    static PROTOBUF: OnceLock<Document> = OnceLock::new();
    let generate = || v2::document(&BuiltInSchemas::read());
    if protobuf {
        PROTOBUF.get_or_init(|| Document::new(gnostic::encode(&generate())))
    } else {
        JSON.get_or_init(|| Document::new(generate().to_string().into_bytes()))
    }
}

/// Adds the custom resources and the `extensions` to the cached built-in document.
fn generate_v2(catalog: &Catalog, extensions: &[Extension], protobuf: bool) -> Bytes {
    let built_in = built_in_v2(protobuf).body();
    let mut addition = v2::addition(&custom_groups(catalog));
    for (section, name, part) in extensions.iter().flat_map(Extension::parts) {
        // An aggregated API server repeats the built-in types that it uses, possibly from another
        // release. This server's definitions take precedence.
        if !built_in_definitions().contains(name) && addition[section].get(name).is_none() {
            addition[section][name] = part.clone();
        }
    }
    if protobuf {
        // Protobuf decoders merge concatenated messages.
        return [&built_in[..], &gnostic::encode(&addition)].concat().into();
    }
    let mut document = serde_json::from_slice(&built_in).unwrap_or_default();
    merge_json(&mut document, addition);
    document.to_string().into()
}

fn built_in_definitions() -> &'static BTreeSet<String> {
    static NAMES: OnceLock<BTreeSet<String>> = OnceLock::new();
    NAMES.get_or_init(|| {
        let protobuf = false;
        let document: Value =
            serde_json::from_slice(&built_in_v2(protobuf).body()).unwrap_or_default();
        let definitions = document["definitions"].as_object().into_iter().flatten();
        definitions.map(|(name, _)| name.clone()).collect()
    })
}

/// Returns the resource types that CRDs define, grouped by API group and version.
fn custom_groups(catalog: &Catalog) -> Vec<GroupVersion<'_>> {
    let mut groups: Vec<GroupVersion<'_>> = Vec::new();
    for resource_type in catalog
        .resource_types()
        .filter(|resource_type| resource_type.custom.is_some())
    {
        let group = resource_type.group.as_str();
        let version = resource_type.version.as_str();
        // Only consecutive resource types are grouped.
        match groups.last_mut() {
            Some((last_group, last_version, resource_types))
                if *last_group == group && *last_version == version =>
            {
                resource_types.push(resource_type)
            }
            _ => groups.push((group, version, vec![resource_type])),
        }
    }
    groups
}

/// Computes an etag without generating the document. The etag changes whenever the document of
/// these resource types does, and is the same on every server. `base_etag` is the etag of the
/// document to which the resource types are added.
fn fingerprint(base_etag: Option<&String>, resource_types: &[&ResourceType]) -> String {
    let mut hash = Sha512::new();
    let mut add = |text: &str| {
        hash.update(text);
        hash.update([0]);
    };
    add(env!("CARGO_PKG_VERSION"));
    add(base_etag.map_or("", String::as_str));
    for resource_type in resource_types {
        add(&resource_type.definition);
        add(&resource_type.list_kind());
        if let Some(custom) = &resource_type.custom {
            add(custom.definition.metadata.uid.as_ref());
            add(&custom.definition.metadata.generation.to_string());
        }
    }
    hex::encode_upper(hash.finalize())
}

/// Returns the built-in resource types, grouped by API group and version.
fn group_versions() -> Vec<GroupVersion<'static>> {
    let mut groups = Vec::new();
    for (group, version) in kinds::group_versions() {
        let resource_types: Vec<&ResourceType> = KINDS
            .iter()
            .copied()
            .filter(|resource_type| {
                resource_type.group == group && resource_type.version == version
            })
            .collect();
        groups.push((group, version, resource_types));
    }
    groups
}

/// Returns the schema names of the kinds that these resources' subresources accept and return.
fn subresource_definitions(resource_types: &[&ResourceType]) -> Vec<String> {
    let kinds = resource_types.iter().flat_map(|resource_type| {
        resource_type
            .subresources
            .iter()
            .map(|sub| sub.kind_in(resource_type))
    });
    kinds
        .map(|(group, version, kind)| definitions::definition_of(group, version, kind))
        .collect()
}
