//! Parses the result of a CNI ADD, in any version of the specification. This module does no I/O.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::invoke::excerpt;
use crate::{INTERFACE, PluginError};

#[derive(Deserialize)]
struct Fields {
    interfaces: Option<Vec<Interface>>,
    ips: Option<Vec<Address>>,
    /// `ip4` and `ip6` are the format before version 0.3.0.
    ip4: Option<Address>,
    ip6: Option<Address>,
}

#[derive(Deserialize)]
struct Interface {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
struct Address {
    #[serde(alias = "ip")]
    address: IpNet,
    /// The position of the address's interface in `interfaces`.
    interface: Option<usize>,
}

pub(crate) struct AddResult {
    /// The complete result, including unknown fields, for the next plugin's `prevResult`.
    pub json: Value,
    /// The first usable address of each IP family on the pod's `INTERFACE`, which is `eth0`.
    pub addresses: Vec<IpAddr>,
}

/// Parses a plugin's output. `version` is the `cniVersion` of the plugin's configuration, and is
/// added to a result that has none.
pub(crate) fn parse(output: &[u8], version: &str) -> Result<AddResult, PluginError> {
    let invalid = |reason: String| PluginError::InvalidResult {
        output: excerpt(output),
        reason,
    };
    let mut json: Map<String, Value> =
        serde_json::from_slice(output).map_err(|error| invalid(error.to_string()))?;
    if json
        .get("cniVersion")
        .and_then(Value::as_str)
        .is_none_or(str::is_empty)
    {
        json.insert("cniVersion".into(), version.into());
    }
    let json = Value::Object(json);
    let fields = Fields::deserialize(&json).map_err(|error| invalid(error.to_string()))?;
    let interfaces = fields.interfaces.unwrap_or_default();
    let mut addresses: Vec<IpAddr> = Vec::new();
    for entry in fields
        .ips
        .into_iter()
        .flatten()
        .chain(fields.ip4)
        .chain(fields.ip6)
    {
        let interface_name = match entry.interface {
            Some(index) => {
                &interfaces
                    .get(index)
                    .ok_or_else(|| invalid(format!("there is no interface {index}")))?
                    .name
            }
            None => INTERFACE,
        };
        let ip = entry.address.addr().to_canonical();
        let is_usable = !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
        let is_first_of_family = addresses
            .iter()
            .all(|known| known.is_ipv4() != ip.is_ipv4());
        if interface_name == INTERFACE && is_usable && is_first_of_family {
            addresses.push(ip);
        }
    }
    Ok(AddResult { json, addresses })
}
