//! Background tasks: one for each connection to a client or a backend. Each ends with its connection.

pub(crate) fn connection(work: impl Future<Output = ()> + Send + 'static) {
    drop(tokio::spawn(work));
}
