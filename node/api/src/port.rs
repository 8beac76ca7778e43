//! A listening port with its connections, and the one way in which HTTP, Kafka and PostgreSQL end.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::limits::ACCEPT_PAUSE;

/// A shutdown that waits longer than this for connections says so in the log.
const SLOW_DRAIN_AFTER: Duration = Duration::from_secs(3);

/// The tasks that serve the connections of a port. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ConnectionTasks {
    /// Asks open connections to end after their current requests.
    pub stop: CancellationToken,
    /// Ends all remaining connections at once.
    abort: CancellationToken,
    tracker: TaskTracker,
}

impl ConnectionTasks {
    pub fn spawn(&self, connection: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.abort.clone().run_until_cancelled_owned(connection));
    }
}

/// Waits for the next connection. Errors, such as too many open files, are waited out, and only the
/// first is logged. It is safe to cancel.
pub(crate) async fn next_connection(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    let mut has_logged = false;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) if !std::mem::replace(&mut has_logged, true) => {
                let port = listener.local_addr().ok().map(|address| address.port());
                tracing::warn!(%error, port, "cannot accept connections; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// A port that accepts connections until it is shut down.
pub struct Port {
    protocol: &'static str,
    address: SocketAddr,
    /// Stops accepting connections.
    close: CancellationToken,
    accepting: JoinHandle<()>,
    connections: ConnectionTasks,
}

impl Port {
    /// Runs the accept loop that `accept` makes. The loop must return once its token is cancelled.
    pub(crate) fn start<F: Future<Output = ()> + Send + 'static>(
        protocol: &'static str,
        listener: TcpListener,
        accept: impl FnOnce(TcpListener, ConnectionTasks, CancellationToken) -> F,
    ) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        let (connections, close) = (ConnectionTasks::default(), CancellationToken::new());
        let accepting = tokio::spawn(accept(listener, connections.clone(), close.clone()));
        Ok(Self { protocol, address, close, accepting, connections })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the listener, waits up to `drain_timeout` for running requests, and then closes the
    /// connections that are left.
    pub async fn shutdown(self, drain_timeout: Duration) {
        let ConnectionTasks { stop, abort, tracker } = self.connections;
        self.close.cancel();
        // The task only fails by a panic, which was already printed.
        let _ = self.accepting.await;
        tracker.close();
        stop.cancel();
        let drained = async {
            if tokio::time::timeout(SLOW_DRAIN_AFTER, tracker.wait()).await.is_err() {
                tracing::info!(
                    protocol = self.protocol,
                    open = tracker.len(),
                    "waiting for running requests, up to node.drain_timeout"
                );
                tracker.wait().await;
            }
        };
        if tokio::time::timeout(drain_timeout, drained).await.is_err() {
            tracing::warn!(
                protocol = self.protocol,
                open = tracker.len(),
                "connections did not finish within the drain timeout and are closed"
            );
            abort.cancel();
            tracker.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_connection_that_ignores_the_stop_is_ended_after_the_drain_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let (held, mut released) = oneshot::channel::<()>();
        let accept = |_, connections: ConnectionTasks, close: CancellationToken| async move {
            connections.spawn(async move {
                let _held = held;
                std::future::pending().await
            });
            close.cancelled().await;
        };
        Port::start("test", listener, accept).expect("starts").shutdown(Duration::ZERO).await;
        assert_eq!(released.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
