//! The `oauth2` settings of an endpoint of a ServiceMonitor or PodMonitor.
//!
//! `tokenUrl` must name a Service in the monitor's namespace. A node sends the token request, so
//! any other URL would let a tenant reach addresses that only nodes can reach.

use std::collections::BTreeMap;

use caravel_scrape::wire::TokenRequest;
use url::Url;

use crate::error::MonitorError;
use crate::fields::{Fields, Finding};
use crate::reference::{Namespace, Reference};
use crate::tls::TlsSettings;

pub(crate) struct OAuth2 {
    /// The URL's field path for errors, such as `spec.endpoints[0].oauth2.tokenUrl`.
    url_field: String,
    url: Url,
    client_id: Option<Reference>,
    client_secret: Option<Reference>,
    /// The URL-encoded body of the token request, without the client's ID and secret.
    form: String,
    tls: Option<TlsSettings>,
}

impl OAuth2 {
    /// Parses the fields of `oauth2`. Warnings about ignored settings are added to `findings`.
    pub fn read(
        mut fields: Fields,
        findings: &mut Vec<Finding>,
    ) -> Result<Option<Self>, MonitorError> {
        if fields.is_empty() {
            return Ok(None);
        }
        let url = Url::parse(&fields.take::<String>("tokenUrl")?).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| fields.invalid("tokenUrl", "must be an HTTP or HTTPS URL"))?;
        let mut form = BTreeMap::from([("grant_type".to_owned(), "client_credentials".to_owned())]);
        let scopes: Vec<String> = fields.take("scopes")?;
        if !scopes.is_empty() {
            form.insert("scope".into(), scopes.join(" "));
        }
        form.extend(fields.take::<BTreeMap<String, String>>("endpointParams")?);
        let oauth2 = Self {
            url_field: format!("{}.tokenUrl", fields.path),
            url,
            client_id: Reference::secret_or_config_map(&mut fields, "clientId")?,
            client_secret: Reference::secret(&mut fields, "clientSecret")?,
            form: form_urlencoded::Serializer::new(String::new())
                .extend_pairs(form)
                .finish(),
            tls: TlsSettings::read(&mut fields, findings)?,
        };
        fields.report_remaining(findings)?;
        Ok(Some(oauth2))
    }

    pub fn references(&self) -> impl Iterator<Item = &Reference> {
        let client = self.client_id.iter().chain(&self.client_secret);
        client.chain(self.tls.iter().flat_map(TlsSettings::references))
    }

    /// Builds the token request. It looks up a ready pod of the Service, and the referenced Secrets
    /// and ConfigMaps, in the monitor's namespace.
    pub fn resolve(&self, namespace: &dyn Namespace) -> Result<TokenRequest, MonitorError> {
        let invalid = |why: String| MonitorError::field(&self.url_field, why);
        let (host, own_namespace) = (self.url.domain().unwrap_or_default(), namespace.name());
        let labels: Vec<&str> = host.split('.').collect();
        let service = match labels[..] {
            [service, host_namespace] | [service, host_namespace, "svc", ..]
                if host_namespace == own_namespace =>
            {
                service
            }
            [service] if !service.is_empty() => service,
            _ => {
                return Err(invalid(format!(
                    "must name a Service of this namespace, as in http://NAME.{own_namespace}.svc/token"
                )));
            }
        };
        let port = self.url.port_or_known_default().unwrap_or_default();
        let address = namespace.backend(service, port);
        let address = address.map_err(|cause| MonitorError::field(&self.url_field, cause))?;
        let address = address
            .ok_or_else(|| invalid(format!("port {port} of Service {service} has no ready pod")))?;
        let mut tls = TlsSettings::resolve(self.tls.as_ref(), namespace)?;
        if tls.server_name.is_empty() {
            tls.server_name = host.into();
        }
        let encoded = |reference: &Option<Reference>| -> Result<String, MonitorError> {
            let value = Reference::optional(reference.as_ref(), namespace)?;
            Ok(form_urlencoded::byte_serialize(&value).collect())
        };
        Ok(TokenRequest {
            address: address.to_string(),
            url: self.url.to_string(),
            tls: Some(tls),
            form: self.form.clone(),
            client_id: encoded(&self.client_id)?,
            client_secret: encoded(&self.client_secret)?,
        })
    }
}
