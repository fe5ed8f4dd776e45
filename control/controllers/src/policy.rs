//! The controllers that maintain the status of ResourceQuotas, PodDisruptionBudgets and
//! ValidatingAdmissionPolicies. The API server enforces them.

pub mod disruption_budget;
pub mod flow_control;
pub mod quota;
pub mod stale_disruption;
pub mod type_checking;
