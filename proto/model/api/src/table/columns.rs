//! The `kubectl get` columns of the built-in kinds, with one file for each area of the API.

use crate::table::printer::Printers;

mod access;
mod admission;
mod autoscaling;
mod batch;
mod certificates;
mod cluster;
mod control_plane;
mod csi;
mod devices;
mod endpoints;
mod extension;
mod ingress;
mod pod;
mod policy;
mod storage;
mod workload;

pub(crate) const PRINTERS: &[Printers] = &[
    pod::PRINTERS,
    cluster::PRINTERS,
    endpoints::PRINTERS,
    ingress::PRINTERS,
    workload::PRINTERS,
    batch::PRINTERS,
    autoscaling::PRINTERS,
    access::PRINTERS,
    storage::PRINTERS,
    policy::PRINTERS,
    extension::PRINTERS,
    control_plane::PRINTERS,
    devices::PRINTERS,
    csi::PRINTERS,
    certificates::PRINTERS,
    admission::PRINTERS,
];
