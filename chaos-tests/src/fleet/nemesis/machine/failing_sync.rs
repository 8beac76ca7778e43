//! A node with a failing disk (`strace -e inject`): either all syncs fail from some point on, or
//! one sync hangs for a long time.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::find;
use crate::fleet::node::StartOptions;

/// Returns start options that make every sync fail, from sync number `first` on. The trace is
/// written next to the logs.
///
/// # Errors
/// strace is not installed.
pub fn from_sync_on(first: u32, trace: &Path) -> Result<StartOptions> {
    traced(&format!("error=EIO:when={first}+"), trace)
}

/// Makes one sync hang for `time`, and with it everything that waits for it. The trace marks it as
/// `DELAYED` afterwards.
///
/// # Errors
/// strace is not installed.
pub fn hangs_at(sync: u32, time: Duration, trace: &Path) -> Result<StartOptions> {
    traced(&format!("delay_enter={}:when={sync}", time.as_micros()), trace)
}

fn traced(what: &str, trace: &Path) -> Result<StartOptions> {
    let strace = find(&["/usr/bin/strace", "/bin/strace"], "strace")?;
    let inject = format!("inject=fsync,fdatasync:{what}");
    // `-D` runs strace as a grandchild, so that the node is the direct child and receives the
    // signals.
    let mut wrapper: Vec<_> =
        [strace, "-D", "-f", "-qq", "-e", "trace=fsync,fdatasync", "-e", &inject, "-o"]
            .map(Into::into)
            .to_vec();
    wrapper.push(trace.as_os_str().to_owned());
    Ok(StartOptions { wrapper, ..StartOptions::default() })
}
