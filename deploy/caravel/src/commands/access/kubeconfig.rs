//! `caravel kubeconfig`: prints the admin kubeconfig. With `--user`, it prints a kubeconfig for
//! that user, with a new client certificate from a CertificateSigningRequest.

pub mod load;
mod minify;

use crate::cli::KubeconfigArgs;
use anyhow::{Context as _, anyhow, bail};
use caravel_client::{Api, Credential, Kubeconfig};
use caravel_diagnostics::certificate::lacks_name;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec,
};
use kube::api::{ObjectMeta, PostParams};
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

pub async fn run(args: &KubeconfigArgs) -> anyhow::Result<()> {
    // `files` is the admin's kubeconfig, merged from its files.
    let files = load::files(&args.admin)?;
    if args.server.is_none() && args.user.is_none() {
        print!("{}", minify::minify(files.to_yaml())?);
        return Ok(());
    }
    // Take the current context without running its exec credential plugin, if it has one.
    let mut kubeconfig = files.without_plugins()?;
    if let Some(user) = &args.user {
        let admin = files.authenticate()?;
        let issued = tokio::time::timeout(TIMEOUT, Box::pin(issue(&admin, user, args))).await;
        let issued = issued.unwrap_or_else(|_| {
            bail!("not issued within {TIMEOUT:?}; see `kubectl get csr` and `caravel doctor`")
        });
        kubeconfig.credential =
            issued.with_context(|| format!("request a certificate for {user:?}"))?;
        kubeconfig.user.clone_from(user);
    }
    let original_server = kubeconfig.server.clone();
    if let Some(server) = &args.server {
        kubeconfig.server.clone_from(server);
    }
    let url = url::Url::parse(&kubeconfig.server).ok();
    match url
        .as_ref()
        .filter(|url| url.scheme() == "https")
        .and_then(url::Url::host_str)
    {
        None => eprintln!(
            "warning: {:?} is not of the form https://HOST:PORT",
            kubeconfig.server
        ),
        Some("127.0.0.1" | "[::1]" | "localhost") if args.server.is_none() => eprintln!(
            "warning: {} works only on this machine; give another address with --server",
            kubeconfig.server
        ),
        Some(host)
            if args.server.is_some()
                && lacks_name(&original_server, host, &kubeconfig.ca).await =>
        {
            eprintln!(
                "warning: the certificate of the server at {original_server} is not valid for {host}. To use that name for it, add the name to tls-san and restart the server"
            )
        }
        Some(_) => {}
    }
    print!("{}", files.export(&kubeconfig)?);
    Ok(())
}

/// Creates and approves a CertificateSigningRequest with the admin's credentials, so that the audit
/// log shows who issued the certificate.
async fn issue(
    admin: &Kubeconfig,
    user: &str,
    args: &KubeconfigArgs,
) -> anyhow::Result<Credential> {
    let (key, pem) =
        caravel_auth::user_request::create(user, &args.group).map_err(|error| anyhow!(error))?;
    let client = caravel_client::connect(&admin.config()).await?;
    let requests = Api::<CertificateSigningRequest>::all(client.clone());
    let request = CertificateSigningRequest {
        metadata: ObjectMeta {
            generate_name: Some("kubeconfig-".to_owned()),
            ..ObjectMeta::default()
        },
        spec: CertificateSigningRequestSpec {
            request: ByteString(pem.into()),
            signer_name: "kubernetes.io/kube-apiserver-client".to_owned(),
            usages: Some(vec!["digital signature".into(), "client auth".into()]),
            expiration_seconds: Some(args.ttl),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    let created = requests.create(&PostParams::default(), &request).await;
    let name = created?.metadata.name.unwrap_or_default();
    let approved = json!({"type": "Approved", "status": "True", "reason": "CaravelKubeconfig",
        "message": format!("Approved by caravel kubeconfig for {user:?} in the groups {:?}", args.group)});
    let approval = json!({"status": {"conditions": [approved]}});
    let approval = http::Request::patch(format!(
        "/apis/certificates.k8s.io/v1/certificatesigningrequests/{name}/approval"
    ))
    .header(http::header::CONTENT_TYPE, "application/merge-patch+json")
    .body(approval.to_string().into_bytes())?;
    client.request_text(approval).await?;
    loop {
        let request = requests.get(&name).await?;
        let status = request.status.unwrap_or_default();
        if let Some(certificate) = status.certificate {
            let cert = String::from_utf8(certificate.0)?;
            return Ok(Credential::Certificate { cert, key });
        }
        let mut conditions = status.conditions.into_iter().flatten();
        if let Some(failed) = conditions.find(|condition| condition.type_ == "Failed") {
            bail!("{name} failed: {}", failed.message.unwrap_or_default());
        }
        tokio::time::sleep(POLL).await;
    }
}
