//! Generates the OpenAPI v3 paths of one group version. The v2 paths are converted from these.
//!
//! Clients use only a small part of the paths. kubectl finds a kind by an operation's
//! `x-kubernetes-group-version-kind`, and checks whether PATCH supports `fieldValidation`, `dryRun`
//! and strategic merge. Upstream: `apiserver/pkg/endpoints/installer.go`.
//!
//! `paths` calls `add_resource` for each resource. For Deployments, that adds these paths below
//! `/apis/apps/v1`. The functions on the right build their operations with `Target::operation`.
//!
//! ```text
//! /deployments                                       list_operation
//! /namespaces/{namespace}/deployments                collection_operations
//! /namespaces/{namespace}/deployments/{name}         object_operations
//! /namespaces/{namespace}/deployments/{name}/status  subresource
//! ```

use caravel_api::kinds::{ResourceType, Subresource};
use serde_json::{Map, Value, json};

use super::definitions::{Dialect, META, definition_of, gvk, list_definition};

/// Each query parameter is a name, a type and a description.
const LIST_PARAMETERS: &[(&str, &str, &str)] = &[
    (
        "allowWatchBookmarks",
        "boolean",
        "allowWatchBookmarks requests watch events with type \"BOOKMARK\".",
    ),
    (
        "continue",
        "string",
        "The continue option should be set when retrieving more results from the server.",
    ),
    (
        "fieldSelector",
        "string",
        "A selector to restrict the list of returned objects by their fields. Defaults to everything.",
    ),
    (
        "labelSelector",
        "string",
        "A selector to restrict the list of returned objects by their labels. Defaults to everything.",
    ),
    (
        "limit",
        "integer",
        "limit is a maximum number of responses to return for a list call.",
    ),
    (
        "resourceVersion",
        "string",
        "resourceVersion sets a constraint on what resource versions a request may be served from.",
    ),
    (
        "resourceVersionMatch",
        "string",
        "resourceVersionMatch determines how resourceVersion is applied to list calls.",
    ),
    (
        "sendInitialEvents",
        "boolean",
        "`sendInitialEvents=true` may be set together with `watch=true`.",
    ),
    (
        "timeoutSeconds",
        "integer",
        "Timeout for the list/watch call.",
    ),
    (
        "watch",
        "boolean",
        "Watch for changes to the described resources and return them as a stream of add, update, and remove notifications.",
    ),
];
const WRITE_PARAMETERS: &[(&str, &str, &str)] = &[
    (
        "dryRun",
        "string",
        "When present, indicates that modifications should not be persisted. Valid values are: - All: all dry run stages will be processed",
    ),
    (
        "fieldManager",
        "string",
        "fieldManager is a name associated with the actor or entity that is making these changes.",
    ),
    (
        "fieldValidation",
        "string",
        "fieldValidation instructs the server on how to handle objects in the request containing unknown or duplicate fields. Valid values are: - Ignore - Warn - Strict",
    ),
];
const FORCE_PARAMETER: (&str, &str, &str) = (
    "force",
    "boolean",
    "Force is going to \"force\" Apply requests. It means user will re-acquire conflicting fields owned by other people.",
);
const DELETE_PARAMETERS: &[(&str, &str, &str)] = &[
    (
        "dryRun",
        "string",
        "When present, indicates that modifications should not be persisted. Valid values are: - All: all dry run stages will be processed",
    ),
    (
        "gracePeriodSeconds",
        "integer",
        "The duration in seconds before the object should be deleted.",
    ),
    (
        "orphanDependents",
        "boolean",
        "Deprecated: please use the PropagationPolicy.",
    ),
    (
        "propagationPolicy",
        "string",
        "Whether and how garbage collection will be performed.",
    ),
];
/// Each path parameter is a name and a description.
const NAMESPACE_PARAMETER: (&str, &str) = (
    "namespace",
    "object name and auth scope, such as for teams and projects",
);
const NAME_PARAMETER: (&str, &str) = ("name", "name of the object");
/// The patch types of built-in kinds. Strategic merge must be last, because custom resources get
/// all but the last.
const PATCH_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const RESPONSE_TYPES: &[&str] = &["application/json", "application/yaml"];

/// Returns a group version's URL prefix, such as `/api/v1` or `/apis/apps/v1`.
pub(super) fn root(group: &str, version: &str) -> String {
    if group.is_empty() {
        format!("/api/{version}")
    } else {
        format!("/apis/{group}/{version}")
    }
}

/// Returns all paths of one group version. `has_schema` says whether the OpenAPI document defines a
/// schema with the given name.
pub(super) fn paths(
    group: &str,
    version: &str,
    resource_types: &[&ResourceType],
    has_schema: &dyn Fn(&str) -> bool,
) -> Map<String, Value> {
    let root = root(group, version);
    let mut paths = Map::new();
    let resources = Target {
        gvk: None,
        definition: format!("{META}APIResourceList"),
        patches: PATCH_TYPES,
        has_schema,
    };
    paths.insert(
        format!("{root}/"),
        json!({"get": resources.operation("get", "get", "getAPIResources", &[], None)}),
    );
    for resource_type in resource_types {
        add_resource(&mut paths, &root, resource_type, has_schema);
    }
    paths
}

/// Adds the paths of one resource: its collection, its objects and their subresources.
fn add_resource(
    paths: &mut Map<String, Value>,
    root: &str,
    resource_type: &ResourceType,
    has_schema: &dyn Fn(&str) -> bool,
) {
    let target = Target {
        gvk: Some(gvk(
            &resource_type.group,
            &resource_type.version,
            &resource_type.kind,
        )),
        definition: resource_type.definition.to_string(),
        patches: patches(resource_type),
        has_schema,
    };
    let collection = if resource_type.is_namespaced() {
        format!("{root}/namespaces/{{namespace}}/{}", resource_type.plural)
    } else {
        format!("{root}/{}", resource_type.plural)
    };
    // An operation ID consists of the verb, the group version, the scope and the kind, as in
    // `listAppsV1NamespacedDeployment`.
    let name = operation_name(resource_type);
    let scope = if resource_type.is_namespaced() {
        "Namespaced"
    } else {
        ""
    };
    if resource_type.has_verb("list") && resource_type.is_namespaced() {
        let id = format!("list{}{}ForAllNamespaces", name.group_version, name.kind);
        let operation = list_operation(resource_type, &target, &id);
        paths.insert(
            format!("{root}/{}", resource_type.plural),
            path_item(json!({"get": operation}), &[]),
        );
    }
    let (collection_parameters, object_parameters): (&[_], &[_]) = if resource_type.is_namespaced()
    {
        (
            &[NAMESPACE_PARAMETER],
            &[NAMESPACE_PARAMETER, NAME_PARAMETER],
        )
    } else {
        (&[], &[NAME_PARAMETER])
    };
    let on_collection = collection_operations(resource_type, &target, &name, scope);
    paths.insert(
        collection.clone(),
        path_item(Value::Object(on_collection), collection_parameters),
    );
    let on_object = object_operations(resource_type.verbs, &target, &name, scope, "");
    if !on_object.is_empty() {
        paths.insert(
            format!("{collection}/{{name}}"),
            path_item(Value::Object(on_object), object_parameters),
        );
    }
    for sub in resource_type.subresources {
        let operations = subresource(resource_type, sub, &name, scope, has_schema);
        paths.insert(
            format!("{collection}/{{name}}/{}", sub.name),
            path_item(operations, object_parameters),
        );
    }
}

fn list_operation(resource_type: &ResourceType, target: &Target<'_>, id: &str) -> Value {
    let listed = Target {
        definition: list_definition(resource_type),
        ..target.clone()
    };
    listed.operation("get", "list", id, LIST_PARAMETERS, None)
}

fn collection_operations(
    resource_type: &ResourceType,
    target: &Target<'_>,
    name: &OperationName,
    scope: &str,
) -> Map<String, Value> {
    let mut on_collection = Map::new();
    if resource_type.has_verb("list") {
        let id = format!("list{}{scope}{}", name.group_version, name.kind);
        on_collection.insert("get".into(), list_operation(resource_type, target, &id));
    }
    if resource_type.has_verb("create") {
        let id = format!("create{}{scope}{}", name.group_version, name.kind);
        on_collection.insert(
            "post".into(),
            target.operation(
                "post",
                "post",
                &id,
                WRITE_PARAMETERS,
                Some(&target.definition),
            ),
        );
    }
    if resource_type.has_verb("deletecollection") {
        let id = format!("delete{}Collection{scope}{}", name.group_version, name.kind);
        let returning_status = Target {
            definition: format!("{META}Status"),
            ..target.clone()
        };
        let options = format!("{META}DeleteOptions");
        on_collection.insert(
            "delete".into(),
            returning_status.operation(
                "delete",
                "deletecollection",
                &id,
                &[DELETE_PARAMETERS, LIST_PARAMETERS].concat(),
                Some(&options),
            ),
        );
    }
    on_collection
}

fn subresource(
    resource_type: &ResourceType,
    sub: &Subresource,
    name: &OperationName,
    scope: &str,
    has_schema: &dyn Fn(&str) -> bool,
) -> Value {
    let (group, version, kind) = sub.kind_in(resource_type);
    let has_parent_kind = sub.kind.is_none();
    let definition = if has_parent_kind {
        resource_type.definition.to_string()
    } else {
        definition_of(group, version, kind)
    };
    let target = Target {
        gvk: Some(gvk(group, version, kind)),
        definition,
        patches: patches(resource_type),
        has_schema,
    };
    let suffix = capitalize(sub.name);
    let mut operations = object_operations(sub.verbs, &target, name, scope, &suffix);
    if sub.verbs.contains(&"create") {
        let id = format!("create{}{scope}{}{suffix}", name.group_version, name.kind);
        operations.insert(
            "post".into(),
            target.operation(
                "post",
                "post",
                &id,
                WRITE_PARAMETERS,
                Some(&target.definition),
            ),
        );
    }
    Value::Object(operations)
}

fn object_operations(
    verbs: &[&str],
    target: &Target<'_>,
    name: &OperationName,
    scope: &str,
    suffix: &str,
) -> Map<String, Value> {
    let id = |verb: &str| format!("{verb}{}{scope}{}{suffix}", name.group_version, name.kind);
    let mut operations = Map::new();
    if verbs.contains(&"get") {
        operations.insert(
            "get".into(),
            target.operation("get", "get", &id("read"), &[], None),
        );
    }
    if verbs.contains(&"update") {
        operations.insert(
            "put".into(),
            target.operation(
                "put",
                "put",
                &id("replace"),
                WRITE_PARAMETERS,
                Some(&target.definition),
            ),
        );
    }
    if verbs.contains(&"patch") {
        let parameters = [WRITE_PARAMETERS, &[FORCE_PARAMETER]].concat();
        operations.insert(
            "patch".into(),
            target.operation(
                "patch",
                "patch",
                &id("patch"),
                &parameters,
                Some(&format!("{META}Patch")),
            ),
        );
    }
    if verbs.contains(&"delete") {
        let returning_status = Target {
            definition: format!("{META}Status"),
            ..target.clone()
        };
        let options = format!("{META}DeleteOptions");
        operations.insert(
            "delete".into(),
            returning_status.operation(
                "delete",
                "delete",
                &id("delete"),
                DELETE_PARAMETERS,
                Some(&options),
            ),
        );
    }
    operations
}

fn patches(resource_type: &ResourceType) -> &'static [&'static str] {
    if resource_type.custom.is_some() {
        &PATCH_TYPES[..PATCH_TYPES.len() - 1]
    } else {
        PATCH_TYPES
    }
}

/// The kind that an operation acts on.
#[derive(Clone)]
struct Target<'a> {
    gvk: Option<Value>,
    /// The schema name of the response.
    definition: String,
    patches: &'static [&'static str],
    has_schema: &'a dyn Fn(&str) -> bool,
}

impl Target<'_> {
    /// A reference to `definition`, or a plain string if the document has no such schema, as for
    /// `PodExecOptions`.
    fn schema(&self, definition: &str) -> Value {
        let is_known_list = definition
            .strip_suffix("List")
            .is_some_and(|item| (self.has_schema)(item));
        if is_known_list || (self.has_schema)(definition) {
            Dialect::V3.reference(definition)
        } else {
            json!({"type": "string"})
        }
    }

    /// Builds an OpenAPI operation. `method` is the HTTP method, `action` is the value of
    /// `x-kubernetes-action`, and `body` is the schema name of the request body.
    fn operation(
        &self,
        method: &str,
        action: &str,
        id: &str,
        parameters: &[(&str, &str, &str)],
        body: Option<&str>,
    ) -> Value {
        let content: Map<String, Value> = RESPONSE_TYPES
            .iter()
            .map(|output| {
                (
                    (*output).to_owned(),
                    json!({"schema": self.schema(&self.definition)}),
                )
            })
            .collect();
        let response = |description: &str| json!({"description": description, "content": content});
        let mut responses = Map::from_iter([
            ("200".to_owned(), response("OK")),
            ("401".to_owned(), json!({"description": "Unauthorized"})),
        ]);
        if matches!(method, "post" | "put" | "patch") {
            responses.insert("201".into(), response("Created"));
        }
        if matches!(method, "post" | "delete") {
            responses.insert("202".into(), response("Accepted"));
        }
        let mut operation = json!({
            "operationId": id,
            "description": format!("{action} objects"),
            "responses": responses,
            "x-kubernetes-action": action,
        });
        if !parameters.is_empty() {
            operation["parameters"] = parameters
                .iter()
                .map(|(name, kind, text)| query_parameter(name, kind, text))
                .collect();
        }
        if let Some(gvk) = &self.gvk {
            operation["x-kubernetes-group-version-kind"] = gvk.clone();
        }
        if let Some(body) = body {
            let schema = json!({"schema": self.schema(body)});
            let accepted: &[&str] = if method == "patch" {
                self.patches
            } else {
                &["*/*"]
            };
            let content: Map<String, Value> = accepted
                .iter()
                .map(|input| ((*input).to_owned(), schema.clone()))
                .collect();
            operation["requestBody"] = json!({"content": content, "required": method != "delete"});
        }
        operation
    }
}

fn query_parameter(name: &str, kind: &str, text: &str) -> Value {
    json!({"name": name, "in": "query", "description": text, "schema": {"type": kind, "uniqueItems": true}})
}

/// Builds an OpenAPI path item from its operations and the parameters in its path.
fn path_item(mut operations: Value, path_parameters: &[(&str, &str)]) -> Value {
    let path = |name: &str, text: &str| json!({"name": name, "in": "path", "required": true, "description": text, "schema": {"type": "string", "uniqueItems": true}});
    let mut parameters = vec![query_parameter(
        "pretty",
        "string",
        "If 'true', then the output is pretty printed.",
    )];
    for &(name, text) in path_parameters {
        parameters.push(path(name, text));
    }
    operations["parameters"] = Value::Array(parameters);
    operations
}

/// The parts of an operation ID before and after the scope, such as `AppsV1` and `Deployment`.
struct OperationName {
    group_version: String,
    kind: String,
}

fn operation_name(resource_type: &ResourceType) -> OperationName {
    let group = if resource_type.group.is_empty() {
        "core"
    } else {
        resource_type.group.trim_end_matches(".k8s.io")
    };
    let group: String = group.split('.').map(capitalize).collect();
    OperationName {
        group_version: format!("{group}{}", capitalize(&resource_type.version)),
        kind: resource_type.kind.to_string(),
    }
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or_else(String::new, |first| {
        first.to_uppercase().chain(letters).collect()
    })
}
