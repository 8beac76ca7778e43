//! Opens connections to other nodes. They leave from the address that this node listens on, if it
//! is a specific one, so that firewall rules and network logs see the node rather than the host.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::{TcpSocket, TcpStream, lookup_host};

use crate::auth::credentials::Credentials;
use crate::auth::handshake::{HandshakeError, Hello, Negotiated, Purpose};
use crate::limits::CONNECT_TIME_MAX;
#[cfg(target_os = "linux")]
use crate::limits::UNACKNOWLEDGED_TIME_MAX;
use crate::stream::Stream;

/// Connects to an address and authenticates there.
pub async fn dial(
    address: &str,
    credentials: &Credentials,
    me: &Hello,
    purpose: Purpose,
) -> Result<(Box<dyn Stream>, Negotiated), HandshakeError> {
    let connected =
        tokio::time::timeout(CONNECT_TIME_MAX, connect(address, credentials.source())).await;
    let stream = connected
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the address does not answer"))??;
    tune(&stream)?;
    credentials.greet(stream, me, purpose).await
}

/// Connects from the local address `source`, if one is given.
async fn connect(address: &str, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "the address has no host");
    for target in lookup_host(address).await? {
        match connect_to(target, source).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

async fn connect_to(target: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if target.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source.filter(|source| reaches(*source, target.ip())) {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    socket.connect(target).await
}

/// Disables Nagle's algorithm, and lets the system end connections whose other end has vanished.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if let Err(error) =
        socket2::SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))
    {
        tracing::debug!(
            %error, "cannot set the TCP user timeout: a dead connection may stay open for long"
        );
    }
    stream.set_nodelay(true)
}

/// Whether packets from `source` can reach `target` at all.
fn reaches(source: IpAddr, target: IpAddr) -> bool {
    !source.is_unspecified()
        && source.is_ipv4() == target.is_ipv4()
        && source.is_loopback() == target.is_loopback()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connections_come_from_the_given_address_where_it_reaches_the_target() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("port");
        let address = listener.local_addr().expect("address").to_string();
        for (source, seen) in [
            (Some("127.0.9.7"), "127.0.9.7"),
            (Some("0.0.0.0"), "127.0.0.1"),
            (Some("10.9.8.7"), "127.0.0.1"),
            (None, "127.0.0.1"),
        ] {
            let source = source.map(|source| source.parse().expect("address"));
            let (connected, accepted) = tokio::join!(connect(&address, source), listener.accept());
            assert!(connected.is_ok(), "{connected:?}");
            assert_eq!(accepted.expect("accepted").1.ip().to_string(), seen, "{source:?}");
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connection_ends_when_the_other_end_confirms_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("port");
        let stream =
            TcpStream::connect(listener.local_addr().expect("address")).await.expect("connected");
        tune(&stream).expect("tuned");
        assert_eq!(
            socket2::SockRef::from(&stream).tcp_user_timeout().expect("an option"),
            Some(UNACKNOWLEDGED_TIME_MAX)
        );
        assert!(stream.nodelay().expect("an option"));
    }
}
