//! The filter chain that each request passes before its handler. The order is in `stack`.

pub(crate) mod audit;
pub(crate) mod authentication;
mod authorization;
pub(crate) mod flow;
mod impersonation;
pub(crate) mod limits;
mod negotiation;
mod quorum;
pub(crate) mod stack;
mod uri;
