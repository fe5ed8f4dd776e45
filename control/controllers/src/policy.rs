//! Keeps the status of quotas and disruption budgets, which the API server enforces.

pub mod disruption_budget;
pub mod quota;
pub mod stale_disruption;
pub mod type_checking;
