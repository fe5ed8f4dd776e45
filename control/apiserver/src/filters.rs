//! The filter chain that each request passes before its handler. The order is in `stack`.

pub(crate) mod audit;
mod decoding;
pub(crate) mod flow;
pub(crate) mod metrics;
mod pools;
pub(crate) mod stack;
