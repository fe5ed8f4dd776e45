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
    let name = parts[usize::from(parts.len() == 3)].to_owned();
    // There is no review if no rule matches. The closure builds the AdmissionRequest's field
    // `options`, which is null for CONNECT.
    let Some(review) = Review::of(
        caller,
        &Target {
            name,
            ..target.clone()
        },
        "CONNECT",
        &|| Value::Null,
    )?
    else {
        return Ok(None);
    };
    let options = options(context, target);
    let mut admitted = Box::pin(review.admit_body(options.clone())).await?;
    if let Some(members) = admitted.as_object_mut() {
        members.retain(|key, _| key != "apiVersion" && key != "kind");
    }
    if admitted == options {
        return Ok(None);
    }
    if target.subresource == "proxy" {
        return Err(ApiError::internal(
            "admission changed the path of a proxy request, which is not supported",
        ));
    }
    let mut pairs = Vec::new();
    for (key, value) in admitted.as_object().into_iter().flatten() {
        for value in value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice)
        {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            pairs.push(format!(
                "{}={}",
                percent::encode(key),
                percent::encode(&text)
            ));
        }
    }
    Ok(Some(Query::parse(Some(&pairs.join("&")))))
}

/// Builds the options object, such as a PodExecOptions, from the request. False and empty options
/// are omitted.
fn options(context: &RequestContext, target: &Target) -> Value {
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
