//! The gRPC protocols between a node and its plugins and tools. Package, service and method names
//! and field numbers are the same as upstream's. Only the parts that the node uses are declared.

#![allow(missing_docs, clippy::all, clippy::pedantic)] // generated code

pub mod cri {
    tonic::include_proto!("runtime.v1");
}

pub mod csi {
    tonic::include_proto!("csi.v1");
}

pub mod device_plugin {
    tonic::include_proto!("v1beta1");
}

pub mod dra {
    pub mod v1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
    }

    pub mod v1beta1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1beta1");
    }
}

pub mod pod_resources {
    tonic::include_proto!("v1");
}

pub mod registration {
    tonic::include_proto!("pluginregistration");
}
