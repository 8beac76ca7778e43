//! What can go wrong with a store, in words for operators.

use std::path::PathBuf;

use super::explain::explain;

/// S3's error code for an object that was moved to an archive.
pub(super) const ARCHIVED: &str = "InvalidObjectState";
/// S3's answer if the bucket is missing. Its status is that of a missing object.
pub(super) const NO_BUCKET: &str = "<Code>NoSuchBucket</Code>";
/// S3's error codes for rejected credentials. AWS reports expired credentials as a bad request.
pub(super) const DENIED: [&str; 6] = [
    "AccessDenied",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// How stores ask for fewer requests.
const THROTTLED: [&str; 3] = ["SlowDown", "503 Service Unavailable", "429 Too Many Requests"];

#[derive(Debug, thiserror::Error)]
pub enum LakeError {
    #[error("{0}")]
    Setting(String),
    #[error("the bucket of {place} does not exist: create it, or correct its name or the endpoint")]
    NoBucket { place: String },
    #[error("{place}: {}", explain(.source))]
    Store { place: String, source: object_store::Error },
    #[error(
        "{place} refuses requests of this node: its keys are wrong or have expired, or \
         may not read, write, list and delete there. They come from the environment in which the \
         node starts (AWS_ACCESS_KEY_ID and so on), or from the machine's role ({answer})"
    )]
    Denied { place: String, answer: String },
    #[error(
        "{place}: the client cannot make a request; check the addresses and token files that the \
         AWS_ variables name"
    )]
    Panicked { place: String },
    #[error("{place} did not answer within {seconds} s")]
    Timeout { place: String, seconds: u64 },
    #[error("{name} in {place} is damaged: it has a different checksum than the log says")]
    Damaged { place: String, name: String },
    // `Problem::is_archived` relies on these words.
    #[error("{name} was archived: bring it back with `{restore}`")]
    Archived { name: String, restore: String },
    #[error("the history directory {path}: {source}")]
    Directory { path: PathBuf, source: std::io::Error },
}

impl LakeError {
    /// Whether the store answered and refused the request.
    pub(super) fn is_refusal(&self) -> bool {
        use object_store::Error::{AlreadyExists, PermissionDenied, Precondition};
        let is_store = |source: &_| {
            matches!(source, AlreadyExists { .. } | PermissionDenied { .. } | Precondition { .. })
        };
        matches!(self, Self::Denied { .. })
            || matches!(self, Self::Store { source, .. } if is_store(source))
    }

    /// Whether the store has asked for fewer requests.
    pub(super) fn is_throttling(&self) -> bool {
        let Self::Store { source, .. } = self else { return false };
        let text = source.to_string();
        THROTTLED.iter().any(|sign| text.contains(sign))
    }

    /// Whether the store answered and the file is missing or damaged.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::Store { source: object_store::Error::NotFound { .. }, .. }
        )
    }
}
