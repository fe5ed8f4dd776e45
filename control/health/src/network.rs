//! Finds Services and routes that cannot serve requests.

mod routes;
mod services;

use crate::pods::Pods;
use crate::scan::Scan;
use crate::workloads::IdleTemplates;

pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>, idle: &IdleTemplates) {
    routes::check(scan, pods);
    services::check(scan, idle);
}
