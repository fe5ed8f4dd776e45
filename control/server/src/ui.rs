//! What the web UI needs from the server's other parts.

#[derive(Clone, Debug, Default)]
pub struct UiConfig {}
