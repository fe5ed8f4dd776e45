//! Formats an error for a person. Unlike anyhow's alternate format, this format shows each cause
//! only once.

use std::error::Error;

/// Joins the messages of the error and its causes, and skips a cause that an earlier message
/// already includes. For an API error, only the `message` of its Status is shown.
pub fn describe(error: &impl AsRef<dyn Error + Send + Sync>) -> String {
    let first: &(dyn Error + 'static) = error.as_ref();
    let mut text = String::new();
    for cause in std::iter::successors(Some(first), |&cause| cause.source()) {
        let message = cause.to_string();
        if text.is_empty() {
            text.clone_from(&message);
        } else if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        if let Some(kube::Error::Api(status)) = cause.downcast_ref() {
            return text.replace(&message, &status.message);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    type Cause = Box<dyn Error + Send + Sync>;

    #[derive(Debug, thiserror::Error)]
    enum Failure {
        #[error("import")]
        Bare(#[source] Cause),
        #[error("import: {0}")]
        WithCause(#[source] Cause),
    }

    #[test]
    fn each_cause_is_shown_once() {
        for wrap in [Failure::Bare, Failure::WithCause] {
            let status = kube::core::Status::failure("denied", "Forbidden");
            for cause in [
                Cause::from("denied"),
                kube::Error::Api(status.into()).into(),
            ] {
                assert_eq!(describe(&Cause::from(wrap(cause))), "import: denied");
            }
        }
    }
}
