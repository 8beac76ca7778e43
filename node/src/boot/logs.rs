//! Structured logs on stderr. Payloads, keys and other secrets are never logged.

mod output;

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

use crate::config::{LogFormat, Logs};
use output::Output;

/// Installs the global log subscriber; a second call keeps the first one.
///
/// # Errors
/// The level is invalid, or no thread can be started.
pub fn start(logs: &Logs) -> Result<(), String> {
    // These libraries log a great deal, some of it with payloads, and report a peer that is merely
    // away as an error. Their callers log what matters, so they are silent unless `logs.level`
    // names them.
    let mut filter = EnvFilter::try_new(&logs.level).map_err(|e| format!("logs.level: {e}"))?;
    for library in ["openraft", "ractor", "ractor_cluster", "chitchat"] {
        if !logs.level.contains(library) {
            filter = filter.add_directive(
                format!("{library}=off").parse().map_err(|e| format!("logs.level: {e}"))?,
            );
        }
    }
    let report = |lines| tracing::error!(lines, "log lines were dropped: stderr did not take them");
    let output = Output::start(std::io::stderr(), report)
        .map_err(|e| format!("cannot start the thread for logs: {e}"))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || output.clone())
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false);
    // If tests have installed a subscriber already, that one stays.
    let _ = match logs.format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    Ok(())
}
