//! Finds the route of a request, among those of Ingresses and Gateways, and the pods behind that
//! route's backends.

pub mod destination;
pub mod external_name;
pub mod gateway;
pub mod route;
pub mod routes;
pub mod shared_ports;
pub mod upstreams;
