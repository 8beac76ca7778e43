//! The state of an authenticated client.

use std::io;
use std::sync::Arc;

use axum::http::HeaderMap;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Notify;

use super::Shared;
use super::input::Input;
use super::settings::Settings;

/// Reads and discards input until the client closes the connection.
pub async fn drain(from: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut rest = [0; 1 << 10];
    while from.read(&mut rest).await? > 0 {}
    Ok(())
}

/// An authenticated client.
pub struct Session {
    pub input: Input,
    /// Holds the key as an `Authorization` header, where `Authenticator` looks for it.
    pub headers: HeaderMap,
    pub database: String,
    pub user: String,
    pub settings: Settings,
    pub cancelled: Arc<Notify>,
    pub(super) _registration: CancelRegistration,
}

/// A session that can be cancelled by its number until this is dropped.
pub(super) struct CancelRegistration {
    pub(super) shared: Arc<Shared>,
    pub(super) number: i32,
}

impl Drop for CancelRegistration {
    fn drop(&mut self) {
        self.shared.running.lock().remove(&self.number);
    }
}
