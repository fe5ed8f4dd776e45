//! `/exec` and `/attach`: connects a client's streams to a new process in a container, or to the
//! container's main process.
//!
//! A session's task runs until the process exits or the client disconnects. The task that forwards
//! terminal sizes exits with the session's task.

use std::sync::Arc;

use caravel_runtime::{ExecSpec, Runtime, RuntimeError, Session, Size};
use caravel_streaming::{
    Outcome, Process, Purpose, RemoteCommand, StreamOptions, negotiate, run_command,
};
use http::{Request, Response, StatusCode};
use tokio::sync::mpsc;

use crate::message::{Body, RequestBody, respond, text};
use crate::query::Query;
use crate::state::State;

/// How long a command waits for the initial size of the client's terminal.
const FIRST_SIZE_WAIT: std::time::Duration = std::time::Duration::from_millis(100);

/// The names of a namespace, a pod and a container.
type ContainerPath<'a> = (&'a str, &'a str, &'a str);

/// The operation that starts once the client's streams are open.
pub enum Work {
    Exec(ExecSpec),
    Attach {
        stdin: bool,
        /// Wraps the container's streams, for example to disconnect a client that stalls.
        wrap: fn(Session) -> Session,
    },
}

impl Work {
    pub fn exec(args: Vec<String>, options: StreamOptions) -> Self {
        Self::Exec(ExecSpec {
            args,
            tty: options.tty,
            stdin: options.stdin,
            stdout: options.stdout,
            stderr: options.stderr,
            ..ExecSpec::default()
        })
    }
}

pub(crate) async fn exec(
    state: &Arc<State>,
    path: ContainerPath<'_>,
    query: &Query,
    request: Request<RequestBody>,
) -> Response<Body> {
    let options = stream_options(query);
    let args = query.all("command");
    if args.is_empty() {
        return text(
            StatusCode::BAD_REQUEST,
            "you must specify at least 1 command for the container",
        );
    }
    open(state, path, options, Work::exec(args, options), request)
}

pub(crate) async fn attach(
    state: &Arc<State>,
    path: ContainerPath<'_>,
    query: &Query,
    request: Request<RequestBody>,
) -> Response<Body> {
    let options = stream_options(query);
    open(
        state,
        path,
        options,
        Work::Attach {
            stdin: options.stdin,
            wrap: std::convert::identity,
        },
        request,
    )
}

/// The API server sends `input`, `output` and `error` for `stdin`, `stdout` and `stderr`. Both
/// forms are accepted.
fn stream_options(query: &Query) -> StreamOptions {
    let flag = |a: &str, b: &str| query.flag(a) || query.flag(b);
    StreamOptions {
        stdin: flag("input", "stdin"),
        stdout: flag("output", "stdout"),
        stderr: flag("error", "stderr"),
        tty: query.flag("tty"),
    }
    .normalised()
}

fn open(
    state: &Arc<State>,
    (namespace, pod, container): ContainerPath<'_>,
    options: StreamOptions,
    work: Work,
    request: Request<RequestBody>,
) -> Response<Body> {
    if !options.is_valid() {
        return text(
            StatusCode::BAD_REQUEST,
            "you must specify at least 1 of stdin, stdout, stderr",
        );
    }
    let Some(view) = state.pods.get(namespace, pod) else {
        return text(StatusCode::NOT_FOUND, "pod does not exist");
    };
    let found = view
        .containers
        .get(container)
        .filter(|container| container.running)
        .and_then(|container| container.id.clone());
    let Some(id) = found else {
        return text(
            StatusCode::INTERNAL_SERVER_ERROR,
            &format!("container not found ({container:?})"),
        );
    };
    let no_guard = ();
    upgrade(state.runtime.clone(), id, options, work, request, no_guard)
}

/// Negotiates the streaming protocol and starts the session, which keeps `guard`, such as a permit,
/// until it finishes. `id` is the container's ID.
pub fn upgrade<B>(
    runtime: Arc<dyn Runtime>,
    id: String,
    options: StreamOptions,
    work: Work,
    mut request: Request<B>,
    guard: impl Send + 'static,
) -> Response<Body> {
    let accepted = match negotiate(request.headers(), Purpose::Command) {
        Ok(accepted) => accepted,
        Err(refused) => return text(refused.status, &refused.message),
    };
    let response = accepted
        .response()
        .map(|()| respond(StatusCode::OK, "text/plain", "").into_body());
    let on_upgrade = hyper::upgrade::on(&mut request);
    caravel_host::spawn(async move {
        let _guard = guard;
        let mut remote = match RemoteCommand::open(on_upgrade, &accepted, options).await {
            Ok(remote) => remote,
            Err(error) => return tracing::debug!(%error, "opening a client's streams"),
        };
        let is_attach = matches!(work, Work::Attach { .. });
        let (session, prefix) = match work {
            Work::Exec(mut spec) => {
                if let Some(size) = remote.first_size(FIRST_SIZE_WAIT).await {
                    spec.size = Some(Size {
                        width: size.width,
                        height: size.height,
                    });
                }
                (
                    runtime.exec(&id, spec).await,
                    "error executing command in container: ",
                )
            }
            Work::Attach { stdin, wrap } => (
                runtime.attach(&id, stdin).await.map(wrap),
                "error attaching to container: ",
            ),
        };
        run_command(
            remote,
            session
                .map(|session| process(session, options, is_attach))
                .map_err(|error| failure(prefix, &error)),
        )
        .await;
    });
    response
}

fn failure(prefix: &str, error: &RuntimeError) -> Outcome {
    Outcome::Failed(format!("{prefix}{error}"))
}

/// Adapts the runtime's session to the streaming crate, which has its own `Size` type.
fn process(session: Session, options: StreamOptions, is_attach: bool) -> Process {
    let Session {
        stdin,
        stdout,
        stderr,
        resize,
        exit,
        ..
    } = session;
    let resize = resize.map(|to_runtime| {
        let (sizes, mut from_client) = mpsc::channel::<caravel_streaming::Size>(8);
        caravel_host::spawn(async move {
            while let Some(size) = from_client.recv().await {
                let _ = to_runtime
                    .send(Size {
                        width: size.width,
                        height: size.height,
                    })
                    .await;
            }
        });
        sizes
    });
    Process {
        stdin,
        stdout: stdout.filter(|_| options.stdout),
        stderr: stderr.filter(|_| options.stderr),
        resize,
        exit: Box::pin(async move {
            match exit.await {
                // An attached client only sees the streams close. The exit code is in the pod's
                // status.
                Ok(_) if is_attach => Outcome::Exited(0),
                Ok(code) => Outcome::Exited(code),
                Err(error) => Outcome::Failed(error.to_string()),
            }
        }),
    }
}
