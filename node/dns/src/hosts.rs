//! A table of DNS names with fixed addresses, and their reverse records. It is used for the nodes'
//! names, and for the hosts that the administrator configures.

use std::collections::HashMap;
use std::net::IpAddr;

use crate::zone::{self, Answer, Data, QueryType};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hosts {
    addresses: HashMap<String, Vec<IpAddr>>,
    names: HashMap<IpAddr, Vec<String>>,
}

impl Hosts {
    /// Adds an address. `name` must be in lower case, without a trailing dot.
    pub fn add(&mut self, name: &str, ip: IpAddr) {
        let addresses = self.addresses.entry(name.to_owned()).or_default();
        if !addresses.contains(&ip) {
            addresses.push(ip);
            self.names.entry(ip).or_default().push(name.to_owned());
        }
    }

    /// Returns `None` for an unknown name, so that the caller tries its next source of names.
    /// CoreDNS's `hosts` plugin does the same with `fallthrough`.
    pub fn answer(&self, name: &str, query_type: QueryType) -> Option<Answer> {
        match query_type {
            QueryType::A | QueryType::Aaaa => {
                Some(zone::addresses(self.addresses.get(name)?, query_type))
            }
            QueryType::Ptr => {
                let ip = zone::reverse(name)?;
                let names = self.names.get(&ip)?;
                Some(Answer::Found(
                    names.iter().cloned().map(Data::Ptr).collect(),
                ))
            }
            _ => self.addresses.contains_key(name).then_some(Answer::NoData),
        }
    }
}
