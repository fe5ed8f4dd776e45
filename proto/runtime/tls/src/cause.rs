//! Finds the TLS error behind a client's error.

use std::error::Error;
use std::io;

/// Searches `error` and its causes, including those that an `io::Error` wraps but does not report as its source.
pub fn tls_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(wrapper) = error.downcast_ref::<io::Error>() {
        return tls_cause(wrapper.get_ref()?);
    }
    error.downcast_ref().or_else(|| tls_cause(error.source()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_error_is_found_by_its_type_and_not_by_its_text() {
        let cause = rustls::Error::DecryptError;
        let wrapped = io::Error::other(io::Error::other(cause.clone()));
        assert_eq!(tls_cause(&wrapped), Some(&cause));
        assert_eq!(tls_cause(&io::Error::other(cause.to_string())), None);
    }
}
