//! The phrases by which `caravel doctor` and `caravel install` recognize a node's problems.
//!
//! Those commands see only the text, which may come from nodes of earlier releases, so it must not change.

pub const SHUTTING_DOWN: &str = "node is shutting down";
pub const ADDRESS_GONE: &str = "is not on any network interface";
pub const INVALID_CERTIFICATE: &str = "serving certificate is not valid";
pub const RULES_NOT_APPLIED: &str = "Service rules cannot be applied";
pub const FIREWALL_BLOCKS: &str = "firewall keeps pods from reaching";
/// Follows the name of a helper process, such as the DNS server.
pub const KEEPS_EXITING: &str = "keeps exiting";
/// Follows "cluster DNS and the API" until the node's first connectivity check has succeeded.
pub const UNCHECKED: &str = "have not been reached from the pods' bridge yet";
/// The start of the warning about a label that the API server rejects.
pub const NODE_LABEL: &str = "node-label ";
