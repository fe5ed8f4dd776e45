//! Keeps the status of quotas and disruption budgets, which the API server enforces.

pub mod budget;
pub mod quota;
pub mod stale_disruption;
pub mod type_checking;
