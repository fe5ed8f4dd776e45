//! The admission plugins for service accounts, tokens and certificate requests, and those that
//! prevent privilege escalation.

pub mod bootstrap_token;
pub mod certificates;
pub mod legacy_token;
pub mod monitors;
pub mod mountable_secrets;
pub mod policy_params;
pub mod rbac_escalation;
pub mod service_account;
