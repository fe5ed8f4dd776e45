//! The ways in which a component can exit. A *component* is one of a daemon's supervised loops.

use std::any::Any;
use std::convert::Infallible;
use std::error::Error;
use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use tokio::task::JoinError;

pub type BoxError = Box<dyn Error + Send + Sync>;

/// A summary is truncated, because a panic's message may quote an object of any size.
const MAX_SUMMARY_BYTES: usize = 512;

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("panicked: {0}")]
    Panicked(String),
    #[error(transparent)]
    Error(BoxError),
    #[error("it returned unexpectedly")]
    Returned,
    #[error("it waits for a component that has stopped")]
    NeverStarts,
}

impl Failure {
    /// Runs `work`, and reports whether it returned, failed or panicked.
    pub(crate) async fn run_until_exit(work: impl Future<Output: Outcome>) -> Self {
        let result = AssertUnwindSafe(work).catch_unwind().await;
        match result.map(Outcome::into_result) {
            Ok(Ok(())) => Self::Returned,
            Ok(Err(error)) => Self::Error(error),
            Err(payload) => Self::from_panic(&*payload),
        }
    }

    pub(crate) fn from_panic(payload: &(dyn Any + Send)) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(payload.downcast_ref::<&str>().copied());
        Self::Panicked(message.unwrap_or("no message").to_owned())
    }

    /// Whether this is a panic, or an error caused by a task's panic.
    pub(crate) fn is_panic(&self) -> bool {
        let Self::Error(error) = self else {
            return matches!(self, Self::Panicked(_));
        };
        let error: &(dyn Error + 'static) = &**error;
        std::iter::successors(Some(error), |&error| error.source()).any(|cause| {
            cause.downcast_ref::<Self>().is_some_and(Self::is_panic)
                || cause
                    .downcast_ref::<JoinError>()
                    .is_some_and(JoinError::is_panic)
        })
    }

    /// The failure and its causes, as one short line.
    pub(crate) fn summary(&self) -> String {
        let mut text = self.to_string();
        for cause in std::iter::successors(self.source(), |&error| error.source()) {
            let cause = cause.to_string();
            if !text.ends_with(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        text[..text.floor_char_boundary(MAX_SUMMARY_BYTES)].replace(char::is_control, " ")
    }
}

/// The types that a component's future may return.
pub trait Outcome: 'static {
    fn into_result(self) -> Result<(), BoxError>;
}

impl Outcome for () {
    fn into_result(self) -> Result<(), BoxError> {
        Ok(())
    }
}

impl Outcome for Infallible {
    fn into_result(self) -> Result<(), BoxError> {
        match self {}
    }
}

impl<T: Outcome, E: Into<BoxError> + 'static> Outcome for Result<T, E> {
    fn into_result(self) -> Result<(), BoxError> {
        self.map_err(Into::into)?.into_result()
    }
}
