//! The error and redirect responses that the proxy generates itself.

use http::{HeaderValue, Response, StatusCode, header};

use crate::proxy::body::{self, AbortReason, Body};

/// A response that the proxy gives in place of a backend's.
pub(crate) type LocalResponse = Box<Response<Body>>;

/// A status with a fixed text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ErrorPage {
    status: StatusCode,
    text: &'static str,
    closes: bool,
    is_temporary: bool,
}

pub(crate) const FORBIDDEN: ErrorPage =
    ErrorPage::new(StatusCode::FORBIDDEN, "403 forbidden\n").closing();
pub(crate) const NOT_FOUND: ErrorPage =
    ErrorPage::new(StatusCode::NOT_FOUND, "404 page not found\n");
pub(crate) const MISDIRECTED: ErrorPage = ErrorPage::new(
    StatusCode::MISDIRECTED_REQUEST,
    "open a new connection for this host\n",
)
.closing();
pub(crate) const NAMESPACE_IS_FULL: ErrorPage =
    ErrorPage::unavailable("too many open requests to this namespace\n").temporary();
pub(crate) const TIMED_OUT: ErrorPage = ErrorPage::new(
    StatusCode::GATEWAY_TIMEOUT,
    "the backend did not respond in time\n",
);

impl ErrorPage {
    pub const fn new(status: StatusCode, text: &'static str) -> Self {
        Self {
            status,
            text,
            closes: false,
            is_temporary: false,
        }
    }

    pub const fn bad_request(text: &'static str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text).closing()
    }

    pub const fn unavailable(text: &'static str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Makes the response close an HTTP/1 connection.
    const fn closing(self) -> Self {
        Self {
            closes: true,
            ..self
        }
    }

    /// Adds `Retry-After`.
    pub const fn temporary(self) -> Self {
        Self {
            is_temporary: true,
            ..self
        }
    }
}

impl From<AbortReason> for ErrorPage {
    fn from(abort_reason: AbortReason) -> Self {
        let page = match abort_reason {
            AbortReason::TooLarge => Self::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the request body is too large\n",
            ),
            AbortReason::Stalled => Self::new(
                StatusCode::REQUEST_TIMEOUT,
                "the request body did not arrive in time\n",
            ),
            AbortReason::Broken => {
                Self::bad_request("the request body is malformed or incomplete\n")
            }
            AbortReason::OverShare => Self::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many open requests from this address\n",
            )
            .temporary(),
        };
        page.closing()
    }
}

impl From<ErrorPage> for LocalResponse {
    fn from(page: ErrorPage) -> Self {
        let mut response = Response::new(body::full(page.text));
        *response.status_mut() = page.status;
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        if page.closes {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if page.is_temporary {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response.into()
    }
}

pub(crate) fn redirect(status: StatusCode, url: String) -> LocalResponse {
    let mut response = LocalResponse::from(ErrorPage::new(status, ""));
    if let Ok(location) = HeaderValue::try_from(url) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}
