//! `/containerLogs`: serves a container's log from the file that its runtime shim writes. Error
//! messages follow validateContainerLogStatus in `pkg/kubelet/kubelet_pods.go`.

use std::path::PathBuf;
use std::sync::Arc;

use caravel_node_state::pods::PodView;
use caravel_runtime::logs::{self, LogOptions};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ContainerStatus;

use crate::message::{Body, text};
use crate::query::{InvalidNumber, Query};
use crate::state::State;

#[derive(Debug, thiserror::Error)]
enum OptionError {
    #[error(transparent)]
    Number(#[from] InvalidNumber),
    #[error("invalid value for {0}: {1}")]
    Negative(&'static str, i64),
    #[error("invalid value for sinceTime: {0:?}")]
    SinceTime(String, #[source] jiff::Error),
    #[error("invalid value for stream: {0:?}")]
    Stream(String),
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum NoLog<'a> {
    #[error("container {container:?} not found in pod {pod:?}")]
    UnknownContainer { pod: &'a str, container: &'a str },
    #[error("previous terminated container {container:?} in pod {pod:?} not found")]
    NoPrevious { pod: &'a str, container: &'a str },
    #[error("container {container:?} in pod {pod:?} is not available")]
    Unavailable { pod: &'a str, container: &'a str },
    #[error("container {container:?} in pod {pod:?} is waiting to start: {reason}")]
    Waiting {
        pod: &'a str,
        container: &'a str,
        reason: &'a str,
    },
}

impl NoLog<'_> {
    fn status(&self) -> StatusCode {
        match self {
            Self::UnknownContainer { .. } => StatusCode::NOT_FOUND,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

pub(crate) async fn serve(
    state: &State,
    namespace: &str,
    pod: &str,
    container: &str,
    query: &Query,
) -> Response<Body> {
    let options = match options(query, caravel_host::clock::machine_now()) {
        Ok(options) => options,
        Err(error) => return text(StatusCode::UNPROCESSABLE_ENTITY, &error.to_string()),
    };
    let Some(view) = state.pods.get(namespace, pod) else {
        return text(StatusCode::NOT_FOUND, &format!("pod {pod:?} not found\n"));
    };
    let previous = query.flag("previous");
    let path = match log_file(&view, pod, container, previous) {
        Ok(path) => path,
        Err(error) => return text(error.status(), &format!("{error}\n")),
    };
    let pods = state.pods.clone();
    let (namespace, pod, name, followed) = (
        namespace.to_owned(),
        pod.to_owned(),
        container.to_owned(),
        path.clone(),
    );
    // With `follow`, the reader waits for more lines only while this closure returns true.
    let is_still_written = Arc::new(move || {
        let view = pods.get(&namespace, &pod);
        let container = view.as_ref().and_then(|view| view.containers.get(&name));
        container
            .is_some_and(|container| container.running && container.log.as_ref() == Some(&followed))
    });
    match logs::read(path.clone(), options, is_still_written).await {
        Ok(stream) => {
            let frames = stream.map_ok(Frame::data).inspect(|item| {
                if let Err(error) = item {
                    tracing::warn!(%error, "reading a container's log");
                }
            });
            let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
            response
                .headers_mut()
                .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            response
        }
        Err(error) => text(
            StatusCode::INTERNAL_SERVER_ERROR,
            &format!(
                "failed to try resolving symlinks in path {:?}: {error}",
                path.display()
            ),
        ),
    }
}

/// Selects the log file to serve. The node knows the log of the container's newest run (`log`), and
/// of the run before it (`previous_log`). `previous` means the run in `lastState`:
///
/// ```text
/// container's state            lastState   without previous   with previous
/// run 2 is running             run 1       log                previous_log
/// run 2 has exited, back-off   run 2       log                log
/// ```
fn log_file<'a>(
    view: &'a PodView,
    pod: &'a str,
    container: &'a str,
    previous: bool,
) -> Result<PathBuf, NoLog<'a>> {
    let spec = view.pod.spec.as_ref();
    let is_declared = spec.is_some_and(|spec| {
        let init = spec.init_containers.iter().flatten();
        let mut regular_and_init = spec.containers.iter().chain(init);
        let mut ephemeral = spec.ephemeral_containers.iter().flatten();
        regular_and_init.any(|declared| declared.name == container)
            || ephemeral.any(|declared| declared.name == container)
    });
    if !is_declared {
        return Err(NoLog::UnknownContainer { pod, container });
    }
    let files = view.containers.get(container);
    let wants_older_run =
        previous && !status(view, container).is_some_and(newest_run_is_last_state);
    if wants_older_run {
        let path = files.and_then(|files| files.previous_log.clone());
        return path.ok_or(NoLog::NoPrevious { pod, container });
    }
    if let Some(path) = files.and_then(|files| files.log.clone()) {
        return Ok(path);
    }
    // The container has no log yet, so explain what it is waiting for.
    let waiting = status(view, container)
        .and_then(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    let reason = match waiting {
        Some("ErrImagePull") => "image can't be pulled",
        Some("ImagePullBackOff") => "trying and failing to pull image",
        Some(reason) => reason,
        None => return Err(NoLog::Unavailable { pod, container }),
    };
    Err(NoLog::Waiting {
        pod,
        container,
        reason,
    })
}

/// Whether `lastState` describes the container's newest run, as it does while the container waits
/// to restart. `previous=true` always means the run in `lastState`.
fn newest_run_is_last_state(status: &ContainerStatus) -> bool {
    let last = (status.last_state.as_ref()).and_then(|state| state.terminated.as_ref());
    status.container_id.is_some() && last.is_some_and(|run| run.container_id == status.container_id)
}

fn status<'a>(view: &'a PodView, container: &str) -> Option<&'a ContainerStatus> {
    let status = view.pod.status.as_ref()?;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists
        .into_iter()
        .flatten()
        .flatten()
        .find(|status| status.name == container)
}

fn options(query: &Query, now: Timestamp) -> Result<LogOptions, OptionError> {
    let count = |name| -> Result<Option<u64>, OptionError> {
        query
            .number(name)?
            .map(|value| u64::try_from(value).or(Err(OptionError::Negative(name, value))))
            .transpose()
    };
    let since = match (
        count("sinceSeconds")?,
        query.text("sinceTime").filter(|text| !text.is_empty()),
    ) {
        (Some(seconds), _) => {
            let age = SignedDuration::from_secs(i64::try_from(seconds).unwrap_or(i64::MAX));
            Some(now.checked_sub(age).unwrap_or(Timestamp::MIN))
        }
        (None, Some(text)) => Some(
            text.parse()
                .map_err(|error| OptionError::SinceTime(text.to_owned(), error))?,
        ),
        (None, None) => None,
    };
    // `None` selects both streams.
    let stderr = match query.text("stream") {
        None | Some("" | "All") => None,
        Some("Stdout") => Some(false),
        Some("Stderr") => Some(true),
        Some(other) => return Err(OptionError::Stream(other.to_owned())),
    };
    Ok(LogOptions {
        follow: query.flag("follow"),
        tail: count("tailLines")?,
        since,
        timestamps: query.flag("timestamps"),
        limit_bytes: count("limitBytes")?,
        stderr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_parsed_and_validated() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let parse = |text| options(&Query::parse(text), now);
        let got = parse(
            "follow=true&tailLines=3&sinceSeconds=60&timestamps=true&limitBytes=9&stream=Stderr",
        )
        .unwrap();
        assert!(got.follow && got.timestamps);
        assert_eq!(
            (got.tail, got.limit_bytes, got.stderr),
            (Some(3), Some(9), Some(true))
        );
        assert_eq!(got.since, Some("2026-01-01T00:00:00Z".parse().unwrap()));
        for bad in [
            "tailLines=-1",
            "tailLines=x",
            "sinceTime=yesterday",
            "stream=x",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn previous_selects_the_log_of_the_run_in_last_state() {
        // The newest run is `c://2`. The columns are its state, the run in `lastState`, and the
        // log.
        for (state, last, expected) in
            [("running", "c://1", "1.log"), ("waiting", "c://2", "2.log")]
        {
            let pod = serde_json::json!({
                "spec": {"containers": [{"name": "a"}]},
                "status": {"containerStatuses": [{"name": "a", "image": "", "imageID": "", "ready": false, "restartCount": 2,
                    "containerID": "c://2", "state": {state: {}}, "lastState": {"terminated": {"exitCode": 1, "containerID": last}}}]}
            });
            let logs = caravel_node_state::pods::ContainerView {
                log: Some("2.log".into()),
                previous_log: Some("1.log".into()),
                ..caravel_node_state::pods::ContainerView::default()
            };
            let view = PodView {
                pod: Arc::new(serde_json::from_value(pod).unwrap()),
                containers: [("a".to_owned(), logs)].into(),
                ..PodView::default()
            };
            assert_eq!(
                log_file(&view, "p", "a", true),
                Ok(expected.into()),
                "{state}"
            );
        }
    }

    #[test]
    fn a_missing_log_is_explained() {
        let pod = serde_json::json!({
            "metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]},
            "status": {"containerStatuses": [{"name": "b", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": {"waiting": {"reason": "ImagePullBackOff"}}}]}
        });
        let mut view = PodView {
            pod: Arc::new(serde_json::from_value(pod).unwrap()),
            ..PodView::default()
        };
        view.containers.insert(
            "a".into(),
            caravel_node_state::pods::ContainerView {
                log: Some("/l/0.log".into()),
                ..caravel_node_state::pods::ContainerView::default()
            },
        );
        assert_eq!(log_file(&view, "p", "a", false), Ok("/l/0.log".into()));
        for (container, previous, status, message) in [
            (
                "a",
                true,
                400,
                "previous terminated container \"a\" in pod \"p\" not found\n",
            ),
            (
                "b",
                false,
                400,
                "container \"b\" in pod \"p\" is waiting to start: trying and failing to pull image\n",
            ),
            ("c", false, 404, "container \"c\" not found in pod \"p\"\n"),
        ] {
            let error = log_file(&view, "p", container, previous).unwrap_err();
            assert_eq!(
                (error.status().as_u16(), &*format!("{error}\n")),
                (status, message)
            );
        }
    }
}
