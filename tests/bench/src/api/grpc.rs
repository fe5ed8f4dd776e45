//! Turns an HTTP request into the equivalent gRPC call, so that the same benchmark client can
//! measure both protocols.

use anyhow::{Result, bail, ensure};
use caravel_rpc::cluster::v1::{
    CreateObjectRequest, GetObjectRequest, ListObjectsRequest, Resource,
};
use http::{HeaderMap, Method};
use prost::Message as _;

use super::requests::Request;

pub const MEDIA_TYPE: &str = "application/grpc";

/// Supports creating, getting and listing the namespaced objects of the core group.
pub fn call(request: Request) -> Result<Request> {
    let segments: Vec<&str> = request.path.split('/').collect();
    let ["", "api", "v1", "namespaces", namespace, plural, rest @ ..] = segments.as_slice() else {
        bail!("{} is not measured over gRPC", request.path);
    };
    let namespace = (*namespace).to_owned();
    let resource = Some(Resource {
        group: String::new(),
        version: "v1".to_owned(),
        resource: (*plural).to_owned(),
    });
    let (rpc, message) = match (request.method.as_str(), rest) {
        ("POST", []) => {
            let message = CreateObjectRequest {
                resource,
                namespace,
                object: request.body.to_vec(),
                ..CreateObjectRequest::default()
            };
            ("CreateObject", message.encode_to_vec())
        }
        ("GET", []) => {
            let message = ListObjectsRequest {
                resource,
                namespace,
                ..ListObjectsRequest::default()
            };
            ("ListObjects", message.encode_to_vec())
        }
        ("GET", [name]) => {
            let message = GetObjectRequest {
                resource,
                namespace,
                name: (*name).to_owned(),
                ..GetObjectRequest::default()
            };
            ("GetObject", message.encode_to_vec())
        }
        (method, _) => bail!("{method} {} is not measured over gRPC", request.path),
    };
    // A gRPC frame consists of a compression flag, the message's length and the message.
    let uncompressed = [0];
    let length = u32::try_from(message.len())?.to_be_bytes();
    Ok(Request {
        method: Method::POST,
        path: format!("/caravel.cluster.v1.Objects/{rpc}"),
        content_type: MEDIA_TYPE,
        body: [uncompressed.as_slice(), &length, &message].concat().into(),
        is_write: request.is_write,
    })
}

/// Fails if the headers or trailers in `metadata` report a gRPC error. The HTTP status is 200 even
/// for a failed call.
pub fn check_status(metadata: &HeaderMap) -> Result<()> {
    let code = metadata.get("grpc-status");
    ensure!(
        code.is_none_or(|code| code == "0"),
        "the gRPC call failed: {metadata:?}"
    );
    Ok(())
}
