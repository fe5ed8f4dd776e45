//! An admission webhook that allows every request and does no other work, so that a benchmark
//! measures only the API server's cost of calling a webhook.

use std::path::PathBuf;

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::json;

#[derive(clap::Args)]
pub struct Args {
    /// ADDRESS:PORT
    #[arg(long)]
    listen: std::net::SocketAddr,
    /// The serving certificate, in PEM
    #[arg(long)]
    cert: PathBuf,
    /// Its key, in PEM
    #[arg(long)]
    key: PathBuf,
}

#[derive(Deserialize)]
struct Review {
    request: Identified,
}

#[derive(Deserialize)]
struct Identified {
    uid: String,
}

async fn allow(request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    let review: Review = serde_json::from_slice(&request.collect().await?.to_bytes())?;
    let response = json!({"uid": review.request.uid, "allowed": true});
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    let response = Response::builder().header("content-type", "application/json");
    Ok(response.body(Full::from(review.to_string()))?)
}

pub async fn run(args: Args) -> Result<()> {
    let (cert, key) = (
        std::fs::read_to_string(args.cert)?,
        std::fs::read_to_string(args.key)?,
    );
    let mut config = (*caravel_auth::tls::server_config(&cert, &key)?).clone();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let tls = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
    let listener = tokio::net::TcpListener::bind(args.listen).await?;
    loop {
        let (stream, tls) = (listener.accept().await?.0, tls.clone());
        stream.set_nodelay(true)?;
        tokio::spawn(async move {
            let stream = TokioIo::new(tls.accept(stream).await?);
            let service = hyper::service::service_fn(allow);
            anyhow::Ok(
                http1::Builder::new()
                    .serve_connection(stream, service)
                    .await?,
            )
        });
    }
}
