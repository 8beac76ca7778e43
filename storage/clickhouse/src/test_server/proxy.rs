//! A proxy in front of a server that injects faults into individual requests, as a test specifies.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// What happens to a request that inserts or deletes rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// The request is executed, but the answer is lost.
    LoseAnswer,
    /// The request is executed, but answered with this error.
    FailAfterwards(&'static str),
    /// The connection breaks in the middle of the request.
    Cut,
    /// The proxy answers with an error, and the server gets nothing.
    Refuse,
    /// The request is delayed.
    Slow(Duration),
}

/// State of the one request that can be held back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kept {
    #[default]
    Nothing,
    /// The request to hold back comes after this many others.
    After(u64),
    Coming,
    /// The complete request has arrived.
    Here,
    LetGo,
    /// The server has answered.
    Landed,
}

const REFUSAL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 5\r\nconnection: close\r\n\r\nbusy\n";
/// Appears in the URL of every request that inserts rows.
const INSERT: &[u8] = b"INSERT+INTO";
/// Appears in the body of every other statement that writes.
const STATEMENT: &[u8] = b"INSERT INTO";
const DELETE: &[u8] = b"DELETE FROM";
/// End of the HTTP header. Rows may follow later.
const HEAD_END: &[u8] = b"\r\n\r\n";
/// End of a chunked body.
const CHUNKS_END: &[u8] = b"0\r\n\r\n";

#[derive(Default)]
struct State {
    harms: watch::Sender<VecDeque<Harm>>,
    deletions: watch::Sender<Option<Harm>>,
    inserts: watch::Sender<u64>,
    kept: watch::Sender<Kept>,
}

impl State {
    /// Returns what should happen to the insert that begins now.
    fn next(&self) -> Option<Harm> {
        self.inserts.send_modify(|inserts| *inserts += 1);
        let mut harm = None;
        self.harms.send_modify(|harms| harm = harms.pop_front());
        harm
    }

    /// Counts a write, and returns whether it should be held back.
    fn keeps(&self) -> bool {
        let mut keeps = false;
        self.kept.send_if_modified(|kept| {
            let Kept::After(left) = *kept else { return false };
            keeps = left == 0;
            *kept = if keeps { Kept::Coming } else { Kept::After(left - 1) };
            true
        });
        keeps
    }

    async fn until_kept(&self, is: Kept) {
        let _ = self.kept.subscribe().wait_for(|kept| *kept == is).await;
    }
}

/// A running proxy. It stops when this is dropped.
pub struct FaultProxy {
    address: SocketAddr,
    state: Arc<State>,
    task: AbortHandle,
}

impl FaultProxy {
    /// Starts a proxy for a server on the local machine.
    ///
    /// # Panics
    /// There is no free port.
    pub async fn start(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let (address, state) =
            (listener.local_addr().expect("it is bound"), Arc::new(State::default()));
        let shared = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let state = shared.clone();
                // The task's result is ignored, because the client sees how the connection ends.
                tokio::spawn(async move {
                    let server = TcpStream::connect(("127.0.0.1", port)).await?;
                    pass_on(client, server, &state).await
                });
            }
        });
        Self { address, state, task: task.abort_handle() }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Queues faults for the next inserts, one for each insert.
    pub fn harm(&self, harms: &[Harm]) {
        self.state.harms.send_modify(|left| left.extend(harms));
    }

    /// Sets the fault for all deletions from now on.
    pub fn harm_deletions(&self, harm: Harm) {
        self.state.deletions.send_replace(Some(harm));
    }

    /// Returns the number of queued faults that have not been injected yet.
    pub fn left(&self) -> usize {
        self.state.harms.borrow().len()
    }

    /// Lets `after` writes pass, holds back the next one, whether or not it carries rows, and waits
    /// until it has arrived.
    pub async fn keep(&self, after: u64) {
        self.state.kept.send_replace(Kept::After(after));
        self.state.until_kept(Kept::Here).await;
    }

    /// Releases the held request, even if its sender is gone, and waits until the server has
    /// answered.
    pub async fn let_go(&self) {
        self.state.kept.send_replace(Kept::LetGo);
        self.state.until_kept(Kept::Landed).await;
    }

    /// Waits until another insert begins.
    pub async fn next_insert(&self) {
        let mut inserts = self.state.inserts.subscribe();
        inserts.mark_unchanged();
        let _ = inserts.changed().await;
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn has(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|found| found == part)
}

async fn keep(
    mut client: TcpStream,
    mut server: TcpStream,
    mut request: Vec<u8>,
    state: &State,
) -> std::io::Result<()> {
    // Other statements arrive in one piece.
    while has(&request, INSERT)
        && !request.ends_with(CHUNKS_END)
        && client.read_buf(&mut request).await? > 0
    {}
    state.kept.send_replace(Kept::Here);
    state.until_kept(Kept::LetGo).await;
    server.write_all(&request).await?;
    server.read_u8().await?;
    state.kept.send_replace(Kept::Landed);
    Ok(())
}

async fn pass_on(
    mut client: TcpStream,
    mut server: TcpStream,
    state: &State,
) -> std::io::Result<()> {
    let (mut asked, mut answered) = (vec![0; 64 << 10], vec![0; 64 << 10]);
    let mut harm = None;
    loop {
        tokio::select! {
            read = client.read(&mut asked) => {
                let request = &asked[..read?];
                if request.is_empty() {
                    return Ok(());
                }
                let is_insert = has(request, INSERT);
                if (is_insert || has(request, STATEMENT)) && state.keeps() {
                    let request = request.to_vec();
                    return keep(client, server, request, state).await;
                }
                if is_insert {
                    harm = state.next();
                } else if has(request, DELETE) {
                    harm = *state.deletions.borrow();
                }
                let is_head = is_insert
                    && request.windows(HEAD_END.len()).position(|part| part == HEAD_END)
                        == Some(request.len() - HEAD_END.len());
                match harm {
                    Some(Harm::Refuse) => return client.write_all(REFUSAL).await,
                    Some(Harm::Cut)
                        if !is_head => return server.write_all(&request[..request.len() / 2]).await,
                    Some(Harm::Slow(time)) => tokio::time::sleep(time).await,
                    Some(Harm::LoseAnswer | Harm::FailAfterwards(_) | Harm::Cut) | None => {}
                }
                server.write_all(request).await?;
            }
            read = server.read(&mut answered) => {
                let answer = &answered[..read?];
                if answer.is_empty() || harm == Some(Harm::LoseAnswer) {
                    return Ok(());
                }
                if let Some(Harm::FailAfterwards(error)) = harm {
                    let answer = format!("HTTP/1.1 500 Error\r\nconnection: close\r\n\r\n{error}");
                    return client.write_all(answer.as_bytes()).await;
                }
                client.write_all(answer).await?;
                harm = None;
            }
        }
    }
}
