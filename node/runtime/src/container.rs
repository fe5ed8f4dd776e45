//! Creates a container's processes with libcontainer or an external OCI runtime, and confines them.

pub mod diagnosis;
pub mod exec_helper;
pub mod executor;
pub mod external;
pub mod oci;
pub mod security;
