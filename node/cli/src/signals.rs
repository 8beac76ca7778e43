//! Signals that end a running command.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use crate::CliError;

/// For this long after a request to stop, Ctrl-C is taken for the same one: wrappers such as `sudo`
/// and `npm` pass on a signal that the terminal has sent already.
const SAME_REQUEST_WITHIN: Duration = Duration::from_secs(1);
/// What shells report for a process that Ctrl-C has killed.
const EXIT_INTERRUPTED: i32 = 130;

/// Waits for SIGTERM or SIGINT.
///
/// # Errors
/// The signal handlers could not be installed.
pub async fn interrupted() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Waits for nodes to stop. On another Ctrl-C it drops `stopping` and ends this process at once.
/// SIGTERM never does that, because service managers repeat it.
pub async fn unless_interrupted_again<T>(stopping: impl Future<Output = T>) -> T {
    let again = async {
        tokio::time::sleep(SAME_REQUEST_WITHIN).await;
        if let Ok(mut interrupt) = signal(SignalKind::interrupt()) {
            let mut terminal = std::io::stderr();
            if terminal.is_terminal() {
                let hint = "Press Ctrl-C again to exit at once; no acknowledged event is lost.";
                // The terminal may have been closed.
                let _ = writeln!(terminal, "{hint}");
            }
            return interrupt.recv().await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        stopped = stopping => stopped,
        _ = again => std::process::exit(EXIT_INTERRUPTED),
    }
}

/// Has the kernel send SIGTERM to this process when its parent exits.
///
/// # Errors
/// `parent` is not its parent any more.
pub fn end_with(parent: u32) -> Result<(), CliError> {
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|e| CliError::Failed(format!("cannot follow process {parent}: {e}")))?;
    // The parent may have exited before the parent-death signal was set up.
    match rustix::process::getppid() {
        Some(pid) if u32::try_from(pid.as_raw_nonzero().get()) == Ok(parent) => Ok(()),
        _ => Err(CliError::Failed(format!("the parent process {parent} has exited"))),
    }
}
