//! A DRA driver's node plugin, as the node calls it.

use std::path::PathBuf;
use std::time::Duration;

use caravel_kubelet::dra::v1::{self, Claim, Claims};
use caravel_kubelet::dra::v1beta1;
use tonic::transport::Channel;

use crate::plugins::socket::call;

/// Of every call, as in the kubelet.
const TIMEOUT: Duration = Duration::from_secs(45);
const SKIPPED: &str = "the driver's answer leaves it out";

pub(super) struct Driver {
    pub name: String,
    pub endpoint: PathBuf,
    pub is_beta: bool,
    pub channel: Channel,
}

/// Calls `$method` in the driver's version of the protocol, and gives the result for the claim.
macro_rules! ask {
    ($driver:ident, $method:ident, $claim:ident) => {{
        let (uid, channel) = ($claim.uid.clone(), $driver.channel.clone());
        let claims = Claims {
            claims: vec![$claim],
        };
        let answer = if $driver.is_beta {
            let mut client = v1beta1::dra_plugin_client::DraPluginClient::new(channel);
            call(TIMEOUT, claims, |it| client.$method(it)).await
        } else {
            let mut client = v1::dra_plugin_client::DraPluginClient::new(channel);
            call(TIMEOUT, claims, |it| client.$method(it)).await
        };
        let result = answer?.claims.remove(&uid).ok_or(SKIPPED)?;
        match result.error.as_str() {
            "" => Ok(result),
            error => Err(format!("{error:.900}")),
        }
    }};
}

impl Driver {
    pub async fn prepare(&self, claim: Claim) -> Result<Vec<v1::Device>, String> {
        ask!(self, node_prepare_resources, claim).map(|it| it.devices)
    }

    pub async fn unprepare(&self, claim: Claim) -> Result<(), String> {
        ask!(self, node_unprepare_resources, claim).map(drop)
    }

    /// A driver that was killed leaves its sockets behind.
    pub async fn is_listening(&self) -> bool {
        tokio::net::UnixStream::connect(&self.endpoint)
            .await
            .is_ok()
    }
}
