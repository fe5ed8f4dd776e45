//! Parses the `tlsConfig` of an endpoint of a ServiceMonitor or PodMonitor, or of that endpoint's
//! `oauth2`. A [`Reference`] names a key of a Secret or ConfigMap in the monitor's namespace.

use caravel_scrape::wire::Tls;

use crate::error::MonitorError;
use crate::fields::{Fields, Finding};
use crate::reference::{Namespace, Reference};

pub(crate) struct TlsSettings {
    skip_verify: bool,
    server_name: String,
    ca: Option<Reference>,
    /// The client's certificate and key.
    identity: Option<(Reference, Reference)>,
}

impl TlsSettings {
    pub fn read(
        parent: &mut Fields,
        findings: &mut Vec<Finding>,
    ) -> Result<Option<Self>, MonitorError> {
        let mut fields = parent.take_object("tlsConfig")?;
        if fields.is_empty() {
            return Ok(None);
        }
        let certificate = Reference::secret_or_config_map(&mut fields, "cert")?;
        let identity = match (certificate, Reference::secret(&mut fields, "keySecret")?) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err(fields.invalid("cert", "must be set together with keySecret")),
        };
        let settings = Self {
            skip_verify: fields.take("insecureSkipVerify")?,
            server_name: fields.take("serverName")?,
            ca: Reference::secret_or_config_map(&mut fields, "ca")?,
            identity,
        };
        fields.report_remaining(findings)?;
        Ok(Some(settings))
    }

    pub fn references(&self) -> impl Iterator<Item = &Reference> {
        let identity = self.identity.iter();
        identity
            .flat_map(|(certificate, key)| [certificate, key])
            .chain(&self.ca)
    }

    pub fn has_identity(&self) -> bool {
        self.identity.is_some()
    }

    /// Reads the referenced values from `namespace`. Without settings, the target's certificate is
    /// verified with the node's CAs, as in Prometheus.
    pub fn resolve(
        settings: Option<&Self>,
        namespace: &dyn Namespace,
    ) -> Result<Tls, MonitorError> {
        let Some(settings) = settings else {
            return Ok(Tls::default());
        };
        let identity = match &settings.identity {
            Some((certificate, key)) => {
                [certificate.value(namespace)?, key.value(namespace)?].join(&b'\n')
            }
            None => Vec::new(),
        };
        Ok(Tls {
            skip_verify: settings.skip_verify,
            ca: Reference::optional(settings.ca.as_ref(), namespace)?,
            identity,
            server_name: settings.server_name.clone(),
        })
    }
}
