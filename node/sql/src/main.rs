//! `tallymesh-sql`: answers SQL for a node, in a separate process, so that no query can affect the
//! shards.
//!
//! The node starts this program with two sockets as its standard input and output. The node sends
//! queries over the first one, and this process requests the files of tables over the second one.
//! It exits when the node does. Otherwise it needs only a directory for data that does not fit in
//! memory.

mod engine;
mod fragments;
mod functions;
mod limits;
mod metric_engine;
mod node;
mod output;
mod plan;
mod postgres;
mod problem;
mod serve;
mod table;
mod types;

use std::error::Error;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tallymesh_protocol::sql::Setup;

use engine::Engine;
use node::Node;

/// Batches are allocated on one thread and freed on another, which the system's allocator does
/// slowly.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Stack size of a thread. Planning is recursive and needs a large stack, but only the part in use
/// takes up memory.
const STACK_BYTES: usize = 64 << 20;
/// Maximum number of threads for planning. Planning that never finishes occupies one until the
/// process exits.
const PLANNERS_MAX: usize = 16;
/// Memory in addition to that of queries and stacks: plans, answers being sent, and whatever the
/// memory pool does not count.
const BESIDES_BYTES: u64 = 2 << 30;
/// Scheduling priority and out-of-memory score. Other processes get CPU time first, and are killed
/// later if memory runs out.
const NICE: i32 = 10;
const OOM_SCORE: &str = "1000";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tallymesh-sql: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let setup =
        std::env::args().nth(1).and_then(|setup| serde_json::from_str::<Setup>(&setup).ok());
    let setup = setup
        .ok_or("this program is started by a node: send queries to the node with POST /v1/sql")?;
    let (asked, asks) = (socket(std::io::stdin().as_fd())?, socket(std::io::stdout().as_fd())?);
    // The data limit includes the whole size of each stack. The runtime has one thread per CPU,
    // besides those for planning.
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get) + PLANNERS_MAX;
    limit_resources(
        setup
            .memory_bytes
            .saturating_mul(3)
            .saturating_add(BESIDES_BYTES + (threads * STACK_BYTES) as u64),
    );
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_stack_size(STACK_BYTES)
        .max_blocking_threads(PLANNERS_MAX)
        .build()?;
    let served = runtime.block_on(async {
        let node = Node::connect(tokio::net::UnixStream::from_std(asks)?).await?;
        let engine = Arc::new(Engine::new(node, setup)?);
        let asked = tokio::net::UnixStream::from_std(asked)?;
        // Spawn this on a runtime thread, because those have large stacks.
        tokio::spawn(serve::serve(asked, engine)).await?.map_err(Box::<dyn Error>::from)
    });
    // Do not wait for threads that may never end.
    runtime.shutdown_background();
    served
}

fn socket(of: BorrowedFd<'_>) -> Result<UnixStream, Box<dyn Error>> {
    let socket = UnixStream::from(of.try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Limits the priority and memory of this process. Errors do not matter, because the node watches
/// it, too.
fn limit_resources(bytes_max: u64) {
    let _ = rustix::process::nice(NICE);
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    let limit = getrlimit(Resource::Data);
    let least = [Some(bytes_max), limit.current, limit.maximum].into_iter().flatten().min();
    let _ = setrlimit(Resource::Data, Rlimit { current: least, maximum: limit.maximum });
}
