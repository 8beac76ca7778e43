//! What can go wrong with a store, in words for operators.

use std::path::PathBuf;

use super::CALL_TIMEOUT;

/// S3's error code for an object that was moved to an archive.
pub(super) const ARCHIVED: &str = "InvalidObjectState";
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
    #[error(
        "`{0}` cannot be the place for history: write a directory, or s3://bucket/prefix, with \
         ?endpoint=http://host:port for a server of your own"
    )]
    Url(String),
    #[error("{place}: {}", without_xml(.source))]
    Store { place: String, source: object_store::Error },
    #[error(
        "{place} refuses requests of this node ({code}): its keys are wrong or have expired, or \
         may not read, write, list and delete there. They come from the environment in which the \
         node starts (AWS_ACCESS_KEY_ID and so on), or from the machine's role"
    )]
    Denied { place: String, code: &'static str },
    #[error("{place} did not answer within {} s", CALL_TIMEOUT.as_secs())]
    Timeout { place: String },
    #[error("{name} in {place} is damaged: it has a different checksum than the log says")]
    Damaged { place: String, name: String },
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

/// Replaces the XML of an S3 server's answer by its code and message. The rest repeats the path
/// twice and adds ids, which buries the reason in warnings and logs.
fn without_xml(error: &object_store::Error) -> String {
    let text = error.to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0)
    };
    let request = text.split_once("<?xml").or_else(|| text.split_once("<Error>"));
    match (request, element("Code"), element("Message")) {
        (Some((request, _)), Some(code), Some(message)) => format!("{request}{message} ({code})"),
        _ => text.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(answer: &str) -> String {
        let source = format!("400 Bad Request: {answer}").into();
        let source = object_store::Error::Generic { store: "S3", source };
        LakeError::Store { place: "s3://b".to_owned(), source }.to_string()
    }

    #[test]
    fn the_reason_for_a_refusal_is_told_without_its_xml() {
        let of_minio = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>\
                        InvalidStorageClass</Code><Message>Invalid storage class.</Message><Key>k\
                        </Key><RequestId>18F4E527E9682646</RequestId></Error>";
        let start = "s3://b: Generic S3 error: 400 Bad Request:";
        assert_eq!(told(of_minio), format!("{start} Invalid storage class. (InvalidStorageClass)"));
        for other in ["<html>a proxy</html>", "<Error><Code>SlowDown</Code></Error>"] {
            assert_eq!(told(other), format!("{start} {other}"));
        }
    }
}
