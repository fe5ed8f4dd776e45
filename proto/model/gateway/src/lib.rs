//! The Gateway API as the proxy serves it: Gateways and routes whose references are resolved, and how requests are matched (ADR 59).
//!
//! This crate does no I/O. The leader's controller writes a [`config::Config`] for each Gateway and
//! route, and the nodes' proxies route by those configs.

pub mod budget;
pub mod client_hello;
pub mod config;
pub mod cors;
pub mod filters;
pub mod hostname;
pub mod matcher;
pub mod path;
pub mod pattern;
pub mod table;
