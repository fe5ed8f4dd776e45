//! Formats an error for a person. Unlike anyhow's alternate format, it says each cause once.

use std::error::Error;

/// The error and its causes, without those that a message already includes. An API error is its message, without its Status.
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
    fn a_cause_is_said_once() {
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
