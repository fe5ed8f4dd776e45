//! Follows redirects, and sends credentials only to the origin of the first URL.
//!
//! reqwest drops credentials only for the redirect that changes the origin. In the chain `a/1 ->
//! b/1 -> b/2`, where `a` and `b` are origins, reqwest would send the credentials of `a` to `b/2`.
//! So [`policy`] stops before that last redirect, and [`follow`] continues without the credentials.

use http::{Method, header};
use reqwest::redirect::Policy;
use reqwest::{RequestBuilder, Response, Url};

const MAX_REDIRECTS: usize = 10;

pub(crate) fn policy() -> Policy {
    Policy::custom(|attempt| match attempt.previous() {
        [first, .., last] if restores_credentials(first, last, attempt.url()) => attempt.stop(),
        _ => Policy::limited(MAX_REDIRECTS).redirect(attempt),
    })
}

/// Whether reqwest would send the credentials for `first` to another origin when it follows a
/// redirect from `last` to `next`.
fn restores_credentials(first: &Url, last: &Url, next: &Url) -> bool {
    next.origin() == last.origin() && next.origin() != first.origin()
}

/// Sends the request. If [`policy`] stops at a redirect, a GET or HEAD follows that redirect
/// without credentials. Any other method returns the redirect as its response.
pub(crate) async fn follow(request: RequestBuilder) -> reqwest::Result<Response> {
    let (client, request) = request.build_split();
    let mut request = request?;
    for _ in 0..MAX_REDIRECTS {
        let is_safe = matches!(*request.method(), Method::GET | Method::HEAD);
        // Keep a copy for the next hop. It still has the URL at which this chain of redirects
        // starts. A request that cannot be repeated is sent once, after the loop.
        let Some(mut next) = request.try_clone().filter(|_| is_safe) else {
            break;
        };
        let response = client.execute(request).await?;
        // reqwest follows ordinary redirects itself. Continue only if `policy` has stopped it.
        let target = location(&response)
            .filter(|target| restores_credentials(next.url(), response.url(), target));
        let Some(target) = target else {
            return Ok(response);
        };
        *next.url_mut() = target;
        next.headers_mut().remove(header::AUTHORIZATION);
        next.headers_mut().remove(header::COOKIE);
        request = next;
    }
    client.execute(request).await
}

/// Returns the target of a redirect, or `None` for any other response.
fn location(response: &Response) -> Option<Url> {
    if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
        return None;
    }
    let location = response.headers().get(header::LOCATION)?;
    let location = str::from_utf8(location.as_bytes()).ok()?;
    response.url().join(location).ok()
}
