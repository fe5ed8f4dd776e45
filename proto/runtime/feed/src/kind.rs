//! The kinds in the node feed, the stream in which a server sends nodes the objects that they route
//! by.

/// The discriminants are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Node = 0,
    EndpointSlice = 1,
    Service = 2,
}

impl Kind {
    /// In the order in which changes are applied, so that a new Service finds its endpoints.
    pub const ALL: [Self; 3] = [Self::Node, Self::EndpointSlice, Self::Service];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// The API group and the resource.
    pub fn resource(self) -> (&'static str, &'static str) {
        match self {
            Self::Node => ("", "nodes"),
            Self::EndpointSlice => ("discovery.k8s.io", "endpointslices"),
            Self::Service => ("", "services"),
        }
    }
}
