//! Finds Services and routes that cannot serve requests, and policies that block DNS.

mod egress;
mod routes;
mod services;

use crate::pods::Pods;
use crate::scan::Scan;
use crate::workloads::IdleTemplates;

pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>, idle: &IdleTemplates) {
    routes::check(scan, pods);
    services::check(scan, idle);
    egress::check(scan);
}
