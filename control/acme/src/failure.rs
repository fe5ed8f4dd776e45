//! Why an order failed, in the CA's words, and what that means for the next one.

use std::time::{Duration, Instant};

use caravel_api::ApiError;
use instant_acme::{Error, Problem};

const ERROR_PREFIX: &str = "urn:ietf:params:acme:error:";
/// It is stored, and shown in events.
const MAX_MESSAGE: usize = 600;
/// After a rate limit that names no time.
pub const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default)]
pub struct Failure {
    pub message: String,
    /// The same order will fail again until somebody changes something.
    pub is_refusal: bool,
    pub is_account_unknown: bool,
    pub retry_after: Option<Duration>,
    /// Those whose validation failed.
    pub hosts: Vec<String>,
}

impl Failure {
    pub fn transient(message: impl AsRef<str>) -> Self {
        let message = message.as_ref().replace(char::is_control, " ");
        Self {
            message: message[..message.floor_char_boundary(MAX_MESSAGE)].to_owned(),
            ..Self::default()
        }
    }

    pub fn refusal(message: impl AsRef<str>) -> Self {
        Self {
            is_refusal: true,
            ..Self::transient(message)
        }
    }

    pub fn of_write(what: &str, error: &ApiError) -> Self {
        Self::transient(format!("cannot store {what}: {}", error.message))
    }
}

fn kind(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or("error");
    kind.strip_prefix(ERROR_PREFIX).unwrap_or(kind)
}

pub fn describe(problem: &Problem) -> String {
    let details = problem.subproblems.iter().map(|it| &it.detail);
    let details = std::iter::once(&problem.detail).chain(details).flatten();
    let details = Vec::from_iter(details.map(String::as_str));
    format!("{}: {}", kind(problem), details.join("; "))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => Self {
                is_refusal: !matches!(
                    kind(&problem),
                    "serverInternal" | "badNonce" | "rateLimited" | "accountDoesNotExist"
                ),
                is_account_unknown: kind(&problem) == "accountDoesNotExist",
                retry_after: (kind(&problem) == "rateLimited").then_some(RATE_LIMIT_PAUSE),
                ..Self::transient(format!("the CA reports {}", describe(&problem)))
            },
            Error::Timeout(retry_at) => Self {
                retry_after: retry_at.map(|at| at.saturating_duration_since(Instant::now())),
                ..Self::transient("the CA did not finish the order in time")
            },
            Error::Json(error) => Self::transient(format!(
                "the CA's response is not ACME; is acme-directory right? {error}"
            )),
            other => Self::transient(other.to_string()),
        }
    }
}
