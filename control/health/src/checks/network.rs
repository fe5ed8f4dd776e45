//! Health checks for networking. They find Services and routes that cannot serve requests, and
//! NetworkPolicies that block DNS.

mod egress;
mod routes;
mod services;

use crate::checks::pods::Pods;
use crate::checks::workloads::IdleTemplates;
use crate::scan::Scan;

/// `idle` has the pod labels of the workloads that have no ready pod.
pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>, idle: &IdleTemplates) {
    routes::check(scan, pods);
    services::check(scan, idle);
    egress::check(scan);
}
