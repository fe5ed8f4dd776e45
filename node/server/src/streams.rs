//! The endpoints that upgrade their connection. Each session is a task that exits when either side
//! closes.

pub mod commands;
pub(crate) mod connect;
mod dial;
pub mod forwarding;
