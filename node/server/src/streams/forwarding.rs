//! `/portForward`: forwards a client's connections to a pod's ports, by connecting from inside the
//! pod's network namespace.
//!
//! Each session has a task, which exits when the client's connection closes.

use std::path::PathBuf;
use std::sync::Arc;

use caravel_streaming::{Dialled, Purpose, negotiate, run_port_forward};
use futures::TryFutureExt as _;
use http::{Request, Response, StatusCode};

use super::dial;
use crate::message::{Body, RequestBody, respond, text};
use crate::query::Query;
use crate::state::State;

pub(crate) async fn serve(
    state: &Arc<State>,
    namespace: &str,
    pod: &str,
    query: &Query,
    request: Request<RequestBody>,
) -> Response<Body> {
    let Some(view) = state.pods.get(namespace, pod) else {
        return text(StatusCode::NOT_FOUND, "pod does not exist");
    };
    let host_network = view.pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
    if view.netns.is_none() && !host_network {
        return text(
            StatusCode::INTERNAL_SERVER_ERROR,
            &format!("unable to do port forwarding: pod {pod} has no sandbox yet"),
        );
    }
    let name = format!("{pod}_{namespace}");
    upgrade(view.netns.clone(), name, &query.all("port"), request, ())
}

/// Negotiates the streaming protocol and starts the session. `netns` is `None` for a pod on the
/// host's network. `name` identifies the pod in errors, and `ports` are those in the request's
/// query. `guard` is any value, such as a permit, that must not be dropped until the session
/// finishes.
pub fn upgrade<B>(
    netns: Option<PathBuf>,
    name: String,
    ports: &[String],
    mut request: Request<B>,
    guard: impl Send + 'static,
) -> Response<Body> {
    let accepted = match negotiate(request.headers(), Purpose::PortForward) {
        Ok(accepted) => accepted,
        Err(refused) => return text(refused.status, &refused.message),
    };
    let ports = match accepted.ports(ports) {
        Ok(ports) => ports,
        Err(refused) => return text(refused.status, &refused.message),
    };
    let response = accepted
        .response()
        .map(|()| respond(StatusCode::OK, "text/plain", "").into_body());
    let upgrade = hyper::upgrade::on(&mut request);
    caravel_host::spawn(async move {
        let _guard = guard;
        let dial = move |port: u16| -> Dialled {
            Box::pin(dial::loopback(netns.clone(), port).map_err(std::io::Error::other))
        };
        if let Err(error) =
            run_port_forward(upgrade, &accepted, &name, &ports, Arc::new(dial)).await
        {
            tracing::debug!(%error, "a port-forward session ended");
        }
    });
    response
}
