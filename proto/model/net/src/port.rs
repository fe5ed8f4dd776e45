//! A protocol and a port number, written `TCP/80`.

use std::fmt;

use k8s_openapi::api::core::v1::Service;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Port {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'static str,
    pub number: u16,
}

impl Port {
    pub const fn tcp(number: u16) -> Self {
        let protocol = "TCP";
        Self { protocol, number }
    }

    pub const fn udp(number: u16) -> Self {
        let protocol = "UDP";
        Self { protocol, number }
    }

    /// Builds a port from the API's fields, where an absent protocol means TCP. Returns `None` if
    /// the protocol or the number is invalid.
    pub fn new(protocol: Option<&str>, number: i32) -> Option<Self> {
        let mut known = ["TCP", "UDP", "SCTP"].into_iter();
        Some(Self {
            protocol: known.find(|name| *name == protocol.unwrap_or("TCP"))?,
            number: u16::try_from(number).ok().filter(|port| *port > 0)?,
        })
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (protocol, number) = text.split_once('/')?;
        Self::new(Some(protocol), number.parse().ok()?)
    }

    pub fn of_service(service: &Service) -> impl Iterator<Item = Self> + '_ {
        let ports = service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten());
        ports.filter_map(|port| Self::new(port.protocol.as_deref(), port.port))
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.protocol, self.number)
    }
}
