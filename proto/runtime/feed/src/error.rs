//! The errors of reading and decoding the *node feed*. That is the stream in which a server sends
//! each node the Services, EndpointSlices and Nodes that the node needs for routing.

#[derive(Debug, thiserror::Error)]
pub enum FeedError {
    #[error("request the node feed: {0}")]
    Request(#[source] Box<kube::Error>),
    #[error("read the node feed: {0}")]
    Read(#[from] std::io::Error),
    #[error("the server closed the node feed")]
    Closed,
    #[error("the node feed timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the node feed is malformed, or exceeds a limit")]
    Malformed,
    #[error("the node's copy of the feed does not match the server's checksum")]
    Diverged,
}

impl FeedError {
    /// Whether the server does not offer the feed to this client. Earlier releases respond with 403 or 404.
    pub fn is_refusal(&self) -> bool {
        let Self::Request(error) = self else {
            return false;
        };
        matches!(&**error, kube::Error::Api(status) if matches!(status.code, 401 | 403 | 404))
    }
}

impl From<kube::Error> for FeedError {
    fn from(error: kube::Error) -> Self {
        Self::Request(Box::new(error))
    }
}
