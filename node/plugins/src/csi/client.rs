//! The client of a CSI driver's node plugin.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_kubelet::csi::node_client::NodeClient;
use caravel_kubelet::csi::{Empty, Feature};
use tonic::transport::Channel;

use crate::socket::{RpcError, call};

/// The timeout of every call, as in the kubelet.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Driver {
    pub name: String,
    pub node_id: String,
    pub topology: BTreeMap<String, String>,
    pub max_volumes: parking_lot::Mutex<i64>,
    pub channel: Channel,
}

impl Driver {
    pub fn client(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    pub async fn features(&self) -> Result<Vec<Feature>, RpcError> {
        let mut client = self.client();
        let capabilities = call(TIMEOUT, Empty {}, |request| {
            client.node_get_capabilities(request)
        })
        .await?;
        let rpcs = capabilities
            .all
            .iter()
            .filter_map(|capability| capability.rpc);
        Ok(rpcs.map(|rpc| rpc.feature()).collect())
    }
}
