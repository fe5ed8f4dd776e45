//! Describes why an ACME order for a certificate failed, and what that means for the next attempt:
//! resume the order, place a new one, or back off.

use std::time::Duration;

use bytes::Bytes;
use caravel_api::ApiError;
use http::{Response, StatusCode};
use instant_acme::{Error, Problem};

const ERROR_PREFIX: &str = "urn:ietf:params:acme:error:";
/// The maximum length of a message in bytes. Messages are stored in a ConfigMap and shown in
/// events.
const MAX_MESSAGE_BYTES: usize = 600;
/// The pause after a rate limit without a `Retry-After` header.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub message: String,
    /// The same order will fail again until somebody changes something.
    pub is_permanent: bool,
    /// The failure did not invalidate the order, so the next attempt can resume it.
    pub is_resumable: bool,
    pub is_account_unknown: bool,
    pub is_bad_nonce: bool,
    pub retry_after: Option<Duration>,
    /// The hosts whose validation failed.
    pub hosts: Vec<String>,
}

impl Failure {
    /// A failure that may not recur. The next attempt places a new order.
    pub fn transient(message: impl AsRef<str>) -> Self {
        let message = message.as_ref().replace(char::is_control, " ");
        Self {
            message: message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned(),
            ..Self::default()
        }
    }

    pub fn permanent(message: impl AsRef<str>) -> Self {
        Self {
            is_permanent: true,
            ..Self::transient(message)
        }
    }

    pub fn resumable(message: impl AsRef<str>) -> Self {
        Self {
            is_resumable: true,
            ..Self::transient(message)
        }
    }

    /// A failure to store `what` in the cluster's API.
    pub fn of_write(what: &str, error: &ApiError) -> Self {
        Self::resumable(format!("cannot store {what}: {}", error.message))
    }

    /// Classifies an ACME error document.
    pub fn of_problem(problem: &Problem) -> Self {
        let kind = kind_of(problem);
        Self {
            is_permanent: !matches!(
                kind,
                "serverInternal" | "badNonce" | "rateLimited" | "accountDoesNotExist"
            ),
            is_account_unknown: kind == "accountDoesNotExist",
            is_bad_nonce: kind == "badNonce",
            retry_after: (kind == "rateLimited").then_some(RATE_LIMIT_PAUSE),
            ..Self::transient(format!("the CA reports {}", describe(problem)))
        }
    }

    /// Classifies a response with an error status.
    pub fn of_response(response: &Response<Bytes>) -> Self {
        let status = response.status();
        let mut failure = match serde_json::from_slice::<Problem>(response.body()) {
            Ok(problem) if problem.r#type.is_some() || problem.detail.is_some() => {
                Self::of_problem(&problem)
            }
            _ => Self::transient(format!("the CA responded with {status}")),
        };
        // Let's Encrypt also reports a brief overload as `rateLimited`, with status 503. Such an
        // overload is not a rate limit, and does not get the long default pause.
        let says_rate_limited = failure.retry_after.is_some();
        let is_rate_limit = status == StatusCode::TOO_MANY_REQUESTS
            || (says_rate_limited && !status.is_server_error());
        let default_pause = is_rate_limit.then_some(RATE_LIMIT_PAUSE);
        failure.retry_after = caravel_http::retry_after(response.headers()).or(default_pause);
        failure.is_resumable =
            is_rate_limit || failure.is_bad_nonce || caravel_http::is_transient(status);
        if failure.is_resumable {
            failure.is_permanent = false;
        }
        failure
    }
}

/// The problem's type without its prefix, such as `badNonce`.
fn kind_of(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or("error");
    kind.strip_prefix(ERROR_PREFIX).unwrap_or(kind)
}

pub fn describe(problem: &Problem) -> String {
    let mut details: Vec<&str> = Vec::from_iter(problem.detail.as_deref());
    for subproblem in &problem.subproblems {
        details.extend(subproblem.detail.as_deref());
    }
    format!("{}: {}", kind_of(problem), details.join("; "))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => Self::of_problem(&problem),
            Error::Other(other) => match other.downcast::<Self>() {
                Ok(failure) => *failure,
                Err(other) => Self::transient(other.to_string()),
            },
            Error::Json(error) => Self {
                // A response that is not JSON, such as a maintenance page, leaves the order
                // intact. After valid JSON of the wrong shape (`is_data`), a new order is placed.
                is_resumable: !error.is_data(),
                ..Self::transient(format!(
                    "the CA's response is not ACME; is acme-directory right? {error}"
                ))
            },
            other => Self::transient(other.to_string()),
        }
    }
}
