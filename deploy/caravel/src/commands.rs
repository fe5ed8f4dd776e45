//! The commands that run to completion, one module each. Long-running processes are in `daemons`.

pub(crate) mod access;
pub(crate) mod chaos;
pub(crate) mod inspect;
pub(crate) mod lab;
pub(crate) mod machine;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod volume;
