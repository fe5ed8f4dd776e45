//! Runs the admission webhooks and policies (`Dynamic`) on CONNECT requests: exec, attach,
//! port-forward and the proxies. The object that they review holds the request's options, such as a
//! PodExecOptions.

use super::{Caller, Dynamic, Review};
use crate::request::context::RequestContext;
use crate::request::query::Query;
use crate::request::target::Target;
use caravel_api::ApiError;
use caravel_api::percent;
use serde_json::{Value, json};

/// Admits the request. If a mutation changed the options, returns a query to replace the request's
/// own.
pub(crate) async fn admit(
    dynamic: &Dynamic,
    context: &RequestContext,
    target: &Target,
) -> Result<Option<Query>, ApiError> {
    let caller = Caller {
        dynamic,
        user: &context.user,
        annotations: Some(&context.annotations),
        dry_run: false,
    };
    // The name in a proxy's path may be `scheme:name:port`. Rules are matched against the bare
    // name, so that a client cannot evade them by adding a port.
    let parts: Vec<&str> = target.name.split(':').collect();
    let bare_name = match parts[..] {
        [_scheme, name, _port] => name,
        _ => parts[0],
    };
    let bare_target = Target {
        name: bare_name.to_owned(),
        ..target.clone()
    };
    // The AdmissionRequest's own field `options`, such as CreateOptions, is null for CONNECT.
    let no_operation_options = || Value::Null;
    let Some(review) = Review::of(caller, &bare_target, "CONNECT", &no_operation_options)? else {
        // No webhook or policy matches the request.
        return Ok(None);
    };
    let requested = requested_options(context, target);
    let mut admitted = Box::pin(review.admit_body(requested.clone())).await?;
    if let Some(members) = admitted.as_object_mut() {
        members.retain(|key, _| key != "apiVersion" && key != "kind");
    }
    if admitted == requested {
        return Ok(None);
    }
    if target.subresource == "proxy" {
        return Err(ApiError::internal(
            "admission changed the path of a proxy request, which is not supported",
        ));
    }
    Ok(Some(to_query(&admitted)))
}

/// Converts an options object back to a query. A list becomes a repeated parameter.
fn to_query(options: &Value) -> Query {
    let mut pairs = Vec::new();
    for (key, member) in options.as_object().into_iter().flatten() {
        let values = match member {
            Value::Array(items) => items.as_slice(),
            single => std::slice::from_ref(single),
        };
        for value in values {
            let text = match value {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            pairs.push(format!(
                "{}={}",
                percent::encode(key),
                percent::encode(&text)
            ));
        }
    }
    Query::parse(Some(&pairs.join("&")))
}

/// Builds the options object, such as a PodExecOptions, from the request. False and empty options
/// are omitted.
fn requested_options(context: &RequestContext, target: &Target) -> Value {
    let query = &context.query;
    let mut options = match target.subresource {
        "proxy" => {
            // Skips the segments of `/api/v1/namespaces/NS/pods/NAME/proxy`, or those of
            // `/api/v1/nodes/NAME/proxy`, including the empty one before the first slash.
            let skipped = if target.resource_type.is_namespaced() {
                8
            } else {
                6
            };
            let path = context.info.path.splitn(skipped + 1, '/').nth(skipped);
            json!({"path": path.map(|path| format!("/{path}"))})
        }
        "portforward" => {
            let ports = query.all("ports").flat_map(|ports| ports.split(','));
            json!({"ports": ports.filter_map(|port| port.parse().ok()).collect::<Vec<u16>>()})
        }
        subresource => json!({
            "stdin": query.flag("stdin"),
            "stdout": query.flag("stdout"),
            "stderr": query.flag("stderr"),
            "tty": query.flag("tty"),
            "container": query.text("container"),
            "command": query.all("command").filter(|_| subresource == "exec").collect::<Vec<_>>(),
        }),
    };
    if let Some(members) = options.as_object_mut() {
        members.retain(|_, value| !value.is_null() && *value != false && *value != json!([]));
    }
    options
}
