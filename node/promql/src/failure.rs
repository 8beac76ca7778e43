//! Errors from evaluating expressions, and notes on the results.

use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::RETRY_AFTER_MS;

/// An error as Prometheus reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub status: u16,
    pub kind: &'static str,
    pub detail: String,
    pub retry_after_ms: Option<u64>,
}

impl Failure {
    /// The request or its expression is invalid.
    pub fn bad_data(detail: impl Into<String>) -> Self {
        Self { status: 400, kind: "bad_data", detail: detail.into(), retry_after_ms: None }
    }

    /// The expression is valid, but cannot be computed.
    pub fn execution(detail: impl Into<String>) -> Self {
        Self { status: 422, kind: "execution", detail: detail.into(), retry_after_ms: None }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let message = problem.message();
        let guess = problem
            .did_you_mean
            .map(|guess| format!("; did you mean `{guess}`?"))
            .unwrap_or_default();
        let (status, kind) = match problem.code {
            ErrorCode::RequestTimeout | ErrorCode::QueryTimeout => (503, "timeout"),
            ErrorCode::QueryCancelled => (503, "canceled"),
            ErrorCode::BodyTooLarge => (413, "bad_data"),
            ErrorCode::NotFound | ErrorCode::UnknownMetric => (404, "not_found"),
            code if code.is_retryable() => (503, "unavailable"),
            _ => match problem.status {
                422 => (422, "execution"),
                400..500 => (400, "bad_data"),
                _ => (500, "internal"),
            },
        };
        let retry_after_ms = (status == 503 && kind != "canceled")
            .then(|| problem.retry_after_ms.unwrap_or(RETRY_AFTER_MS));
        Self { status, kind, detail: format!("{message}{guess}"), retry_after_ms }
    }
}

impl From<Failure> for Problem {
    /// Converts the error for callers that do not use the Prometheus API.
    fn from(Failure { status, kind, detail, retry_after_ms }: Failure) -> Self {
        let code = match (status, kind) {
            (503, "timeout") => ErrorCode::QueryTimeout,
            (503, "canceled") => ErrorCode::QueryCancelled,
            (503, _) => ErrorCode::ShardUnavailable,
            (500.., _) => ErrorCode::Internal,
            _ => return Self::new(ErrorCode::BadParameter, detail).field("promql"),
        };
        let problem = Self::new(code, detail);
        match retry_after_ms {
            Some(ms) => problem.retry_after_ms(ms),
            None => problem,
        }
    }
}

/// Additional information in a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// Reasons why the result may be incomplete or unexpected.
    pub warnings: Vec<String>,
    /// Notes on how the query was interpreted.
    pub infos: Vec<String>,
    /// Whether some of the data that was needed is lost. A warning says which.
    pub reads_lost: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_keep_their_meaning() {
        for (code, status, kind) in [
            (ErrorCode::QueryTimeout, 503, "timeout"),
            (ErrorCode::Overloaded, 503, "unavailable"),
            (ErrorCode::ShardUnavailable, 503, "unavailable"),
            (ErrorCode::UnknownDimension, 422, "execution"),
            (ErrorCode::BadRequest, 400, "bad_data"),
            (ErrorCode::Internal, 500, "internal"),
        ] {
            let failure = Failure::from(Problem::new(code, "why"));
            assert_eq!(
                (failure.status, failure.kind, failure.retry_after_ms.is_some()),
                (status, kind, status == 503),
                "{code:?}"
            );
        }
    }
}
