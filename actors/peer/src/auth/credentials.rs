//! The credentials of this node for connections in both directions: the cookie and, where
//! configured, a TLS certificate.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::handshake::{self, HandshakeError, Hello, Negotiated, Purpose, Secret, within_time};
use super::tls::{Tls, explained};
use crate::stream::{Stream, linger};

pub struct Credentials {
    cookie: String,
    tls: Option<Arc<Tls>>,
    /// Local address of outgoing connections. `None` lets the operating system choose.
    source: Option<IpAddr>,
}

type Made = (Box<dyn Stream>, Negotiated);

impl Credentials {
    pub fn new(cookie: String, tls: Option<Arc<Tls>>) -> Self {
        Self { cookie, tls, source: None }
    }

    /// Binds outgoing connections to this local address, unless it is a wildcard.
    pub fn leaving_from(self, source: IpAddr) -> Self {
        Self { source: Some(source), ..self }
    }

    pub fn source(&self) -> Option<IpAddr> {
        self.source
    }

    pub fn cookie(&self) -> &str {
        &self.cookie
    }

    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.as_ref()
    }

    /// Authenticates on a connection that this node opened.
    ///
    /// # Errors
    /// Why the connection was refused. The peer has been informed.
    pub async fn greet(
        &self,
        mut stream: TcpStream,
        me: &Hello,
        purpose: Purpose,
    ) -> Result<Made, HandshakeError> {
        let made = async {
            let Some(tls) = &self.tls else {
                let negotiated =
                    handshake::dial(&mut stream, Secret::of(&self.cookie), me, purpose).await;
                return or_linger(stream, negotiated).await;
            };
            let mut channel = tls.connect(stream).await?;
            let secret = Secret { cookie: &self.cookie, binding: &channel.binding };
            let negotiated = handshake::dial(&mut channel.stream, secret, me, purpose).await;
            or_linger(channel.stream, negotiated).await
        };
        within_time(made).await
    }

    /// Authenticates a peer that connected to this node.
    ///
    /// # Errors
    /// See [`Self::greet`].
    pub async fn accept(&self, mut stream: TcpStream, me: &Hello) -> Result<Made, HandshakeError> {
        let made = async {
            let Some(tls) = &self.tls else {
                let negotiated = handshake::accept(&mut stream, Secret::of(&self.cookie), me).await;
                return or_linger(stream, negotiated).await;
            };
            let mut channel = tls.accept(stream).await?;
            let secret = Secret { cookie: &self.cookie, binding: &channel.binding };
            let negotiated = handshake::accept(&mut channel.stream, secret, me).await;
            or_linger(channel.stream, negotiated).await
        };
        within_time(made).await
    }
}

async fn or_linger(
    stream: impl Stream,
    negotiated: Result<Negotiated, HandshakeError>,
) -> Result<Made, HandshakeError> {
    match negotiated {
        Ok(negotiated) => Ok((Box::new(stream), negotiated)),
        Err(HandshakeError::Io(error)) => Err(explained(error)),
        Err(error) => {
            linger(stream).await;
            Err(error)
        }
    }
}
