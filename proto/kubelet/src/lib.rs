//! The gRPC protocols between a node and its plugins. Package, service and method names and field numbers are upstream's; only what
//! the node uses is declared.

#![allow(missing_docs, clippy::all, clippy::pedantic)] // generated code

pub mod csi {
    tonic::include_proto!("csi.v1");
}

pub mod device_plugin {
    tonic::include_proto!("v1beta1");
}

pub mod pod_resources {
    tonic::include_proto!("v1");
}

pub mod registration {
    tonic::include_proto!("pluginregistration");
}
