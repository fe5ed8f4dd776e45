//! Health checks for networking. They find Services and routes that cannot serve requests, and
//! NetworkPolicies that block DNS.

mod egress;
mod routes;
mod services;

use crate::checks::pods::Pods;
use crate::checks::workloads::UnreadyWorkloadLabels;
use crate::scan::Scan;

pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>, unready_labels: &UnreadyWorkloadLabels) {
    routes::check(scan, pods);
    services::check(scan, unready_labels);
    egress::check(scan);
}
