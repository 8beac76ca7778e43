//! Remembers that the cluster has removed this node. If a restart forgot that, removed nodes that
//! reach only each other would acknowledge events again.

use std::sync::{Arc, OnceLock};

use tallymesh_storage::disk::unless_missing;
use tallymesh_storage::guards::TopFiles;

/// The file in the data directory that has the notice.
const FILE: &str = "removed.txt";

pub struct Removal {
    files: Arc<TopFiles>,
    notice: OnceLock<String>,
}

impl Removal {
    pub fn open(files: Arc<TopFiles>) -> Self {
        let (path, notice) = (files.path(FILE), OnceLock::new());
        if files.exists(FILE)
            && let Some(read) = unless_missing(files.read(FILE)).transpose()
        {
            let text = match read {
                Ok(text) => String::from_utf8_lossy(&text).into_owned(),
                Err(error) => format!("this node was removed, and cannot read why: {error}"),
            };
            log(notice.get_or_init(|| format!("{text} (as recorded in {})", path.display())));
        }
        Self { files, notice }
    }

    /// The message for the operator, if this node was removed.
    pub fn notice(&self) -> Option<&str> {
        self.notice.get().map(String::as_str)
    }

    /// Records what another member has said, and saves it if it is final.
    pub fn record(&self, notice: &str, is_final: bool) {
        if self.notice.set(notice.to_owned()).is_err() {
            return;
        }
        let (files, notice) = (self.files.clone(), notice.to_owned());
        tokio::task::spawn_blocking(move || {
            if is_final && let Err(error) = files.replace(FILE, notice.as_bytes()) {
                tracing::warn!(%error, "a restart will forget that this node was removed");
            }
            log(&notice);
        });
    }
}

fn log(notice: &str) {
    tracing::error!(error = notice, "this node was removed from the cluster");
}
