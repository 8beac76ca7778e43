//! Turns an error of the S3 client into one line: the request, the cause, and what to do.
//!
//! The client's own text leaves out why a connection failed, and has timings that make each repeat
//! look like a new failure. Its error types are private, so this goes by their text; the tests
//! provoke real ones.

use std::error::Error;

/// Maximum number of characters that are shown of a server's answer.
const ANSWER_CHARS_MAX: usize = 300;

/// Advice, and the words in an explanation that call for it. The first match counts.
const ADVICE: [(&[&str], &str); 13] = [
    (
        &["/latest/api/token", "/latest/meta-data/"],
        "found no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the \
         machine a role (~/.aws and AWS_PROFILE are not read)",
    ),
    (&["invalid uri"], "cannot make a request: check the addresses that the AWS_ variables name"),
    (&["UnknownIssuer"], "set AWS_CA_BUNDLE to the file with the issuer's certificate"),
    (&["InvalidContentType"], "if the server has no TLS, begin the endpoint with http://"),
    (
        &["redirect without LOCATION", "AuthorizationHeaderMalformed", "IllegalLocationConstraint"],
        "name the bucket's region with the URL option region= or with AWS_REGION",
    ),
    (&["RequestTimeTooSkewed"], "correct the clock of this machine or of the server"),
    (
        &["413 Payload Too Large", "EntityTooLarge"],
        "raise the size limit of the server or its proxy (client_max_body_size in nginx)",
    ),
    (
        &["header 'x-amz-checksum", "Header 'x-amz-checksum"],
        "set AWS_REQUEST_CHECKSUM_CALCULATION=when_required to upload without this header",
    ),
    (
        &["with Object Lock parameters", "using Object Lock"],
        "object lock needs checksums: unset AWS_REQUEST_CHECKSUM_CALCULATION if it is set",
    ),
    (
        &["MaxVersionsExceeded", "limit on the number of versions"],
        "nodes replace some objects every minute: let a lifecycle rule expire noncurrent versions, \
         or raise the server's limit",
    ),
    (&["ETag Header missing"], "check that the endpoint is an S3 server"),
    (&["object with invalid path"], "remove or rename that object"),
    (
        &["InvalidObjectState"],
        "restore this object, and let lifecycle rules archive only the tables' `data` folders",
    ),
];

pub(super) fn explain(error: &object_store::Error) -> String {
    let text = error.to_string();
    let mut line = match failed_request(&text) {
        Some((request, outcome)) => match outcome.split_once("status code: ") {
            Some((_, answer)) => format!("{request}: {}", short_answer(answer)),
            None => format!("{request}: {}", root_cause(error)),
        },
        None => text.trim_start_matches("Generic S3 error: ").to_owned(),
    };
    let applies = |signs: &[&str]| signs.iter().any(|sign| line.contains(sign));
    if let Some((_, advice)) = ADVICE.iter().find(|(signs, _)| applies(signs)) {
        line = format!("{line}; {advice}");
    }
    line
}

/// The method of a denied request and the server's answer, which names the missing permission.
/// Tenants may see it, so the names of accounts, roles and keys are left out.
pub(super) fn denial(text: &str) -> Option<String> {
    let (request, outcome) = failed_request(text)?;
    let answer = short_answer(outcome.split_once("status code: ")?.1);
    let words: Vec<&str> =
        answer.split(' ').map(|word| if word.contains("arn:") { "..." } else { word }).collect();
    Some(format!("{}: {}", request.split(' ').next()?, words.join(" ")))
}

/// Returns the method and URL of a request, without the query, and what became of it.
fn failed_request(text: &str) -> Option<(&str, &str)> {
    let (_, rest) = text.rsplit_once("Error performing ")?;
    let (request, rest) = rest.split_once(" in ")?;
    Some((request.split('?').next()?, rest.split_once(" - ")?.1))
}

fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Shortens `status: body`. Of S3's XML only the message and the code matter, and a proxy's page
/// only repeats the status.
fn short_answer(answer: &str) -> String {
    let (status, body) = answer.split_once(": ").unwrap_or((answer, ""));
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0)
    };
    let short = match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{status} ({code}): {message}"),
        (Some(code), None) => format!("{status} ({code})"),
        _ if body.trim().is_empty() || body.contains("</") => status.to_owned(),
        _ => answer.to_owned(),
    };
    let short = short.replace("&#39;", "'");
    let short = short.trim_end().trim_end_matches('.').chars().take(ANSWER_CHARS_MAX);
    short.map(|c| if c.is_control() { ' ' } else { c }).collect()
}
