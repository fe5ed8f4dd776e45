//! Serves ComponentStatuses, which report the health of the store, the scheduler and the
//! controllers, under the names that upstream gives them.

use crate::connection::body::Body;
use crate::encoding::list::List;
use crate::encoding::respond;
use crate::encoding::shape::{self, Include};
use crate::forwarding::aggregation::leader::{Leader, LeaderLocation};
use crate::request::context::RequestContext;
use crate::request::negotiate::Shape;
use bytes::Bytes;
use caravel_api::{ApiError, ResourceType, Selector};
use caravel_store::Store;
use http::{Response, StatusCode};
use serde_json::{Value, json};

/// Serves a get or a list of ComponentStatuses.
pub(crate) fn serve(
    store: &Store,
    leader: &Leader,
    context: &RequestContext,
    resource_type: &ResourceType,
) -> Result<Response<Body>, ApiError> {
    let labels = Selector::parse(context.query.text("labelSelector").unwrap_or_default())
        .map_err(|bad| ApiError::bad_request(bad.to_string()))?;
    let (info, mut items) = (&context.info, components(store, leader));
    if let Some(field) = info
        .fields
        .iter()
        .find(|field| field.path != "metadata.name")
    {
        return Err(ApiError::bad_request(format!(
            "field label not supported: {}",
            field.path
        )));
    }
    items.retain(|item| {
        let name = &item["metadata"]["name"];
        // `fields` is the field selector, and `equal` tells `=` from `!=`.
        let selected = info.fields.iter().all(|field| {
            if field.equal {
                *name == field.value
            } else {
                *name != field.value
            }
        });
        // ComponentStatuses have no labels.
        selected
            && labels.matches(&Default::default())
            && (info.name.is_empty() || *name == info.name)
    });
    let encoded = |value: &Value| Bytes::from(value.to_string());
    let include = Include::parse(context.query.text("includeObject"))?;
    let document = match (info.verb.as_str(), context.accepted.shape) {
        ("get", shape) => {
            let item = items
                .first()
                .ok_or_else(|| ApiError::not_found(resource_type, &info.name))?;
            shape::convert_object(resource_type, encoded(item), shape, include)?
        }
        (_, Shape::Table) => shape::table(
            resource_type,
            &Vec::from_iter(items.iter().map(encoded)),
            json!({}),
            include,
            true, // Include the column definitions.
        )?,
        (_, Shape::Metadata | Shape::MetadataList) => {
            let items = items.iter().map(|item| encoded(item).into()).collect();
            return List::metadata(json!({}), items).respond(context);
        }
        _ => {
            let items = items.iter().map(|item| encoded(item).into()).collect();
            let list = List::objects(
                "v1",
                "ComponentStatusList",
                json!({}),
                items,
                Some("ComponentStatus"),
            );
            return list.respond(context);
        }
    };
    Ok(respond::document(
        StatusCode::OK,
        document,
        context.accepted,
    ))
}

/// Builds the ComponentStatuses. The scheduler and the controllers run on the leader, so they count
/// as healthy if the cluster has a leader.
fn components(store: &Store, leader: &Leader) -> Vec<Value> {
    let leader_error =
        matches!((leader.locate)(), LeaderLocation::Nobody).then_some("no server is the leader");
    let store_error =
        (!store.status().healthy).then_some("the store has stopped after a disk error");
    let all = [
        ("controller-manager", leader_error),
        ("etcd-0", store_error),
        ("scheduler", leader_error),
    ];
    let statuses = all.map(|(name, error)| {
        let condition = match error {
            None => json!({"type": "Healthy", "status": "True", "message": "ok"}),
            Some(error) => json!({"type": "Healthy", "status": "False", "error": error}),
        };
        json!({"kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": name}, "conditions": [condition]})
    });
    statuses.into()
}
