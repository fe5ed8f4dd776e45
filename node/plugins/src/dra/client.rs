//! The client of a DRA driver's node plugin.

use std::path::PathBuf;
use std::time::Duration;

use caravel_kubelet::dra::v1::{self, Claim, Claims};
use caravel_kubelet::dra::v1beta1;
use tonic::transport::Channel;

use super::error::DraError;
use crate::socket::call;

/// The timeout of every call, as in the kubelet.
const TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct Driver {
    pub name: String,
    pub endpoint: PathBuf,
    /// Whether the driver is called with `v1beta1` of the protocol instead of `v1`.
    pub is_beta: bool,
    pub channel: Channel,
}

/// Calls `$method` in the driver's version of the protocol, and returns the result for the claim.
/// The error is `Skipped` if the response omits the claim.
macro_rules! call_for_claim {
    ($driver:ident, $method:ident, $claim:ident) => {{
        let (uid, channel) = ($claim.uid.clone(), $driver.channel.clone());
        let claims = Claims {
            claims: vec![$claim],
        };
        let response = if $driver.is_beta {
            let mut client = v1beta1::dra_plugin_client::DraPluginClient::new(channel);
            call(TIMEOUT, claims, |request| client.$method(request)).await
        } else {
            let mut client = v1::dra_plugin_client::DraPluginClient::new(channel);
            call(TIMEOUT, claims, |request| client.$method(request)).await
        };
        let result = response?.claims.remove(&uid).ok_or(DraError::Skipped)?;
        match result.error.as_str() {
            "" => Ok(result),
            error => Err(DraError::Driver(error.to_owned())),
        }
    }};
}

impl Driver {
    pub async fn prepare(&self, claim: Claim) -> Result<Vec<v1::Device>, DraError> {
        call_for_claim!(self, node_prepare_resources, claim).map(|prepared| prepared.devices)
    }

    pub async fn unprepare(&self, claim: Claim) -> Result<(), DraError> {
        call_for_claim!(self, node_unprepare_resources, claim).map(drop)
    }

    /// Whether the driver accepts connections. A killed driver leaves its socket files behind.
    pub async fn is_listening(&self) -> bool {
        tokio::net::UnixStream::connect(&self.endpoint)
            .await
            .is_ok()
    }
}
