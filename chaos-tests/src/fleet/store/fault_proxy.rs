//! An HTTP proxy in front of the object store that injects server, credential and network faults.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderMap, TRANSFER_ENCODING};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::process::Node;

/// Time-out for the store's own answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);
/// Range of the delay of an answer while the store is slow, in seconds. `HELD` is how long a
/// request is held if its answer is lost.
const LATE_SECONDS: std::ops::Range<f64> = 0.2..6.0;
const HELD: Duration = Duration::from_secs(15);

/// A temporary fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Trouble {
    /// Half of all requests are answered with 500 or 503, and writes also with 409 or 412.
    Errors,
    Slow,
    /// Half of all requests are executed, but the answer is lost.
    LostAnswers,
    /// The keys are invalid or have expired.
    Denied,
    /// The store is unreachable.
    Away,
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Errors => "errors",
            Self::Slow => "slow",
            Self::LostAnswers => "lost answers",
            Self::Denied => "denied",
            Self::Away => "away",
        })
    }
}

#[derive(Debug)]
struct Inner {
    /// `http://host:port` of the store.
    target: String,
    client: reqwest::Client,
    /// The current fault, and when it ends.
    trouble: watch::Sender<Option<(Trouble, Instant)>>,
    /// The node whose requests are denied, whatever the current fault is.
    cut_off: Mutex<Option<usize>>,
    /// Affected requests and closed connections, by fault.
    harmed: Mutex<BTreeMap<Trouble, u64>>,
}

/// The proxy. It closes when this is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    /// The address for clients other than nodes.
    pub address: SocketAddr,
    /// An address for each node, by which its requests are told from those of others.
    pub node_addresses: Vec<SocketAddr>,
    inner: Arc<Inner>,
    _tasks: JoinSet<()>,
}

impl FaultProxy {
    /// Listens on free addresses and forwards to the store at `target`.
    ///
    /// # Errors
    /// There is no free address.
    pub async fn open(target: String, nodes: usize) -> Result<Self> {
        let listener = listen().await?;
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?;
        let inner = Arc::new(Inner {
            target,
            client,
            trouble: watch::Sender::new(None),
            cut_off: Mutex::default(),
            harmed: Mutex::default(),
        });
        let (address, mut tasks) = (listener.local_addr()?, JoinSet::new());
        tasks.spawn(accept(listener, None, inner.clone()));
        let mut node_addresses = Vec::new();
        for node in 0..nodes {
            let listener = listen().await?;
            node_addresses.push(listener.local_addr()?);
            tasks.spawn(accept(listener, Some(node), inner.clone()));
        }
        Ok(Self { address, node_addresses, inner, _tasks: tasks })
    }

    /// Starts a fault; it replaces the current one.
    pub fn begin(&self, trouble: Trouble, lasts: Duration) {
        self.inner.trouble.send_replace(Some((trouble, Instant::now() + lasts)));
    }

    /// Denies the requests of one node and serves all others, until [`Self::clear`].
    pub fn cut_off(&self, node: usize) {
        self.clear();
        *self.inner.cut_off.lock() = Some(node);
    }

    /// Ends the current fault.
    pub fn clear(&self) {
        *self.inner.cut_off.lock() = None;
        self.inner.trouble.send_replace(None);
    }

    /// Number of affected requests and connections, by fault.
    pub fn harmed(&self) -> BTreeMap<Trouble, u64> {
        self.inner.harmed.lock().clone()
    }
}

async fn listen() -> Result<TcpListener> {
    TcpListener::bind(Node::free_address()?).await.context("the proxy of the store")
}

async fn accept(listener: TcpListener, node: Option<usize>, inner: Arc<Inner>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else { continue };
        if inner.meets(Trouble::Away) {
            continue;
        }
        connections.spawn(serve(stream, node, inner.clone()));
    }
}

async fn serve(stream: TcpStream, node: Option<usize>, inner: Arc<Inner>) {
    let mut trouble = inner.trouble.subscribe();
    let pass = service_fn(|request| pass(inner.clone(), node, request));
    tokio::select! {
        // A connection that closes early is an injected fault.
        _ = http1::Builder::new().serve_connection(TokioIo::new(stream), pass) => {}
        _ = trouble.wait_for(
            |now| now.is_some_and(|(what, until)| what == Trouble::Away && Instant::now() < until)
        ) => {
            inner.harm(Trouble::Away);
        }
    }
}

/// Forwards a request. An error closes the connection without an answer.
async fn pass(
    inner: Arc<Inner>,
    node: Option<usize>,
    request: Request<Incoming>,
) -> io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let half = rand::rng().random_bool(0.5);
    if inner.meets(Trouble::Away) {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    if inner.meets(Trouble::Denied) || node.is_some_and(|node| inner.denies(node)) {
        return Ok(refusal(&[
            (403, "InvalidAccessKeyId"),
            (403, "SignatureDoesNotMatch"),
            (400, "ExpiredToken"),
        ]));
    }
    if half && inner.meets(Trouble::Errors) {
        let any = [
            (500, "InternalError"),
            (503, "SlowDown"),
            (409, "OperationAborted"),
            (412, "PreconditionFailed"),
        ];
        return Ok(refusal(if head.method == Method::PUT { &any } else { &any[..2] }));
    }
    let late =
        if inner.meets(Trouble::Slow) { rand::rng().random_range(LATE_SECONDS) } else { 0.0 };
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let to = inner.clone();
    // Spawned so that a request in transit reaches the store even if the client is gone.
    let answer = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs_f64(late)).await;
        to.forward(head.method, &path, head.headers, body).await
    });
    let answer = answer.await?.map_err(io::Error::other)?;
    if half && inner.meets(Trouble::LostAnswers) {
        if rand::rng().random_bool(0.3) {
            tokio::time::sleep(HELD).await;
        }
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    Ok(answer)
}

/// An error response in the format of S3.
fn refusal(of: &[(u16, &str)]) -> Response<Full<Bytes>> {
    let (status, code) = of.choose(&mut rand::rng()).copied().unwrap_or((500, "InternalError"));
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>A fault \
         of the test.</Message></Error>"
    );
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

impl Inner {
    /// Returns whether `trouble` is the current fault, and counts it if so.
    fn meets(&self, trouble: Trouble) -> bool {
        let meets = self
            .trouble
            .borrow()
            .is_some_and(|(now, until)| now == trouble && Instant::now() < until);
        if meets {
            self.harm(trouble);
        }
        meets
    }

    /// Returns whether this node is cut off, and counts the request if so.
    fn denies(&self, node: usize) -> bool {
        let denies = *self.cut_off.lock() == Some(node);
        if denies {
            self.harm(Trouble::Denied);
        }
        denies
    }

    fn harm(&self, trouble: Trouble) {
        *self.harmed.lock().entry(trouble).or_default() += 1;
    }

    /// The host header is kept, because the signature of a request covers it.
    async fn forward(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> reqwest::Result<Response<Full<Bytes>>> {
        let request = self
            .client
            .request(method, format!("{}{path}", self.target))
            .headers(headers)
            .body(body)
            .timeout(ANSWER_TIME_MAX);
        let answer = request.send().await?;
        let (status, mut headers) = (answer.status(), answer.headers().clone());
        for name in [CONNECTION, TRANSFER_ENCODING] {
            headers.remove(name);
        }
        let mut response = Response::new(Full::new(answer.bytes().await?));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A store that counts the requests that reach it, and its proxy.
    async fn store() -> (FaultProxy, Arc<AtomicU32>, JoinSet<()>) {
        let (listener, reached) =
            (TcpListener::bind("127.0.0.1:0").await.expect("a port"), Arc::new(AtomicU32::new(0)));
        let (address, count, mut tasks) =
            (listener.local_addr().expect("bound"), reached.clone(), JoinSet::new());
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let count = count.clone();
                let answer = service_fn(move |request: Request<Incoming>| {
                    count.fetch_add(1, Ordering::SeqCst);
                    let text = format!("{} {}", request.method(), request.uri());
                    async move { Ok::<_, io::Error>(Response::new(Full::<Bytes>::from(text))) }
                });
                connections.spawn(async move {
                    drop(http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await)
                });
            }
        });
        (FaultProxy::open(format!("http://{address}"), 2).await.expect("opens"), reached, tasks)
    }

    #[tokio::test]
    async fn only_the_node_that_is_cut_off_is_denied() {
        let (proxy, _, _tasks) = store().await;
        let client =
            reqwest::Client::builder().no_proxy().tls_certs_only([]).build().expect("a client");
        let served = async || {
            let mut served = Vec::new();
            for address in proxy.node_addresses.iter().chain([&proxy.address]) {
                let answer = client.get(format!("http://{address}/bucket/a")).send().await;
                served.push(answer.expect("answered").status().is_success());
            }
            served
        };
        proxy.begin(Trouble::Denied, Duration::from_secs(3_600));
        proxy.cut_off(1);
        assert_eq!(served().await, [true, false, true]);
        proxy.clear();
        assert_eq!(served().await, [true; 3]);
        assert_eq!(proxy.harmed(), BTreeMap::from([(Trouble::Denied, 1)]));
    }

    #[tokio::test]
    async fn a_door_does_what_is_wrong_and_then_lets_everything_through() {
        let (proxy, reached, _tasks) = store().await;
        let client =
            reqwest::Client::builder().no_proxy().tls_certs_only([]).build().expect("a client");
        let put_within = async |time| {
            let request = client
                .put(format!("http://{}/bucket/a%3Db?x=1%2F2", proxy.address))
                .body("body")
                .timeout(time);
            let answer = request.send().await?;
            Ok::<_, reqwest::Error>((answer.status().as_u16(), answer.text().await?))
        };
        let put = async || put_within(ANSWER_TIME_MAX).await;
        let well = (200, "PUT /bucket/a%3Db?x=1%2F2".to_owned());
        assert_eq!(put().await.expect("answered"), well);
        let hour = Duration::from_secs(3_600);
        proxy.begin(Trouble::Denied, hour);
        let (status, text) = put().await.expect("answered");
        assert!([400, 403].contains(&status) && text.contains("<Code>"), "{status} {text}");
        proxy.begin(Trouble::Away, hour);
        assert!(put().await.is_err() && reached.load(Ordering::SeqCst) == 1);
        proxy.begin(Trouble::LostAnswers, hour);
        // Some answers are only delayed.
        while put_within(Duration::from_millis(300)).await.is_ok() {}
        let lost = reached.load(Ordering::SeqCst);
        assert!(lost > 1, "it was done all the same");
        proxy.begin(Trouble::Away, Duration::ZERO);
        assert_eq!(put().await.expect("it is over"), well);
        assert!(proxy.harmed().len() == 3, "{:?}", proxy.harmed());
    }
}
