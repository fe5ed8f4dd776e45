//! Serves administrators: the gRPC service that the CLI calls, the web UI's reports, and the reports
//! on expiring certificates.

pub mod cluster;
pub mod site_certificates;
pub mod tls_secrets;
pub mod ui;
