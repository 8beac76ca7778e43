//! Shared by all commands that talk to a node: the address, the HTTP client, and errors with their
//! exit codes.

pub mod sender;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, LOCATION};
use reqwest::{Certificate, Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::time::Instant;

use tallymesh_config::Secret;

/// Timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes read from an error response. The server may not be a Tallymesh node.
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;
/// How long [`Client::poll`] waits for a node that is away, and its pause between two attempts.
const POLL_TIME_MAX: Duration = Duration::from_secs(60);
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Timeout of one such attempt.
const POLL_ANSWER_TIME_MAX: Duration = Duration::from_secs(20);

/// The node that a command talks to.
#[derive(Clone, Debug, clap::Args)]
pub struct ServerArgs {
    /// Address of any node
    #[arg(
        long,
        env = "TALLYMESH_URL",
        value_name = "URL",
        default_value = "http://127.0.0.1:7070"
    )]
    pub url: String,
    #[command(flatten)]
    key: KeyArgs,
    /// CA certificates (PEM) to trust for https, instead of the system's
    #[arg(long, env = "TALLYMESH_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// The API key that a command sends.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeyArgs {
    /// API key; prefer the environment variable, since command lines are visible to all users on
    /// this machine
    #[arg(long, env = "TALLYMESH_KEY", value_name = "KEY", hide_env_values = true)]
    key: Option<Secret>,
    /// File with the API key; ignored if --key is set
    #[arg(long, env = "TALLYMESH_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl ServerArgs {
    /// Creates options for the node at `url`, without an API key.
    pub fn at(url: impl Into<String>) -> Self {
        Self::with(url, KeyArgs::default())
    }

    pub fn with(url: impl Into<String>, key: KeyArgs) -> Self {
        Self { url: url.into(), key, ca: None }
    }

    /// Returns the same options for another node of the cluster. A key that was sent over TLS is
    /// never sent to an address without TLS.
    pub fn for_node(&self, url: String) -> Self {
        let is_downgrade = self.url.starts_with("https:") && !url.starts_with("https:");
        if is_downgrade { Self::at(url) } else { Self { url, ..self.clone() } }
    }

    pub fn has_key(&self) -> bool {
        self.key.is_given()
    }
}

impl KeyArgs {
    pub fn of(key: Secret) -> Self {
        Self { key: Some(key), key_file: None }
    }

    pub fn is_given(&self) -> bool {
        self.key.is_some() || self.key_file.is_some()
    }

    fn read(&self) -> Result<Option<String>, CliError> {
        let key = match (&self.key, &self.key_file) {
            (Some(key), _) => key.0.clone(),
            (None, Some(path)) => String::from_utf8(read("--key-file", path)?).unwrap_or_default(),
            (None, None) => return Ok(None),
        };
        // An empty environment variable means no key.
        Ok(Some(key.trim().to_owned()).filter(|key| !key.is_empty()))
    }
}

fn read(flag: &str, path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|e| CliError::Usage(format!("{flag} {}: {e}", path.display())))
}

/// Percent-encodes a text for use in a URL's path.
pub fn in_path(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command failed: exit code 1.
    #[error("{0}")]
    Failed(String),
    /// Exit code 2: the arguments make no sense.
    #[error("{0}")]
    Usage(String),
    /// The node is unreachable: exit code 3.
    #[error(
        "no node answers at {url}: {detail}\nStart one with `tallymesh serve` or `tallymesh \
         demo`, or choose another address with --url."
    )]
    Unreachable { url: String, detail: String },
    /// Exit code 3: a node answered, but the result could not be determined.
    #[error("{0}")]
    Unknown(String),
    /// The node refused the request: exit code 2 if a parameter was wrong, else 1.
    #[error("{}", describe(.0))]
    Refused(Box<Problem>),
}

impl CliError {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable { .. } | Self::Unknown(_) => 3,
            Self::Refused(problem) => match problem.code {
                ErrorCode::BadParameter | ErrorCode::BadRange | ErrorCode::BadTimeZone => 2,
                _ => 1,
            },
        }
    }

    /// Whether the same request may succeed later, because the node was unreachable or busy.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Failed(_) | Self::Usage(_) | Self::Unknown(_) => false,
            Self::Unreachable { .. } => true,
            Self::Refused(problem) => problem.code.is_retryable(),
        }
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// Like [`report`], while a progress bar may be drawn: it takes the place of that line.
pub fn report_over_bar(line: impl std::fmt::Display) {
    use std::io::IsTerminal;
    let clear = if std::io::stderr().is_terminal() { "\r\x1b[2K" } else { "" };
    report(format_args!("{clear}{line}"));
}

/// Prints a line to stderr. Unlike `eprintln!`, it does not panic if that is closed.
pub fn report(line: impl std::fmt::Display) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Prints the error of a command to stderr, and returns its exit code.
pub fn finish(result: Result<(), CliError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report(format_args!("error: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}

fn describe(problem: &Problem) -> String {
    let mut text = problem.message();
    if let Some(guess) =
        problem.did_you_mean.as_ref().filter(|g| !problem.detail.contains(g.as_str()))
    {
        text.push_str(&format!("\nDid you mean `{guess}`?"));
    }
    if let Some(step) =
        problem.suggested_step.as_ref().filter(|s| !problem.detail.contains(s.as_str()))
    {
        text.push_str(&format!("\nTry --step {step}."));
    }
    if problem.status == 401 {
        text.push_str("\nUse --key-file FILE, or set TALLYMESH_KEY in the environment.");
    }
    if let Some(id) = problem.request_id.as_ref().filter(|_| problem.status >= 500) {
        text.push_str(&format!("\nThe node's log has details under request id {id}."));
    }
    text
}

/// An HTTP client for one node.
#[derive(Clone, Debug)]
pub struct Client {
    base: String,
    http: reqwest::Client,
}

impl Client {
    /// Creates a client for the node that `server` names.
    ///
    /// # Errors
    /// The URL is invalid, or a file cannot be read.
    pub fn new(server: &ServerArgs) -> Result<Self, CliError> {
        let base = match server.url.split_once("://") {
            None => format!("http://{}", server.url),
            Some(("http" | "https", _)) => server.url.clone(),
            Some((scheme, _)) => {
                return Err(CliError::Usage(format!(
                    "--url {}: {scheme} is not supported; use http or https",
                    server.url
                )));
            }
        };
        let base = base.trim_end_matches('/').to_owned();
        let url = reqwest::Url::parse(&base)
            .map_err(|e| CliError::Usage(format!("--url {}: {e}", server.url)))?;
        let mut headers = HeaderMap::new();
        if let Some(key) = server.key.read()? {
            let mut value = HeaderValue::from_str(&format!("Bearer {key}")).map_err(|_| {
                CliError::Usage("the key contains invalid characters: copy it again".to_owned())
            })?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let http = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            // A redirect would lose the key, and turn a POST into a GET that seems to succeed.
            .redirect(reqwest::redirect::Policy::none())
            .default_headers(headers)
            .user_agent(concat!("tallymesh/", env!("CARGO_PKG_VERSION")));
        // `HTTP_PROXY` is often set for a node's bucket, and a proxy cannot reach this machine.
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let http = if is_local { http.no_proxy() } else { http };
        let http = match &server.ca {
            Some(path) => {
                let certificates = Certificate::from_pem_bundle(&read("--ca", path)?);
                http.tls_certs_only(
                    certificates
                        .map_err(|e| CliError::Usage(format!("--ca {}: {e}", path.display())))?,
                )
            }
            // Loading the system's certificates takes time, and a container may have none.
            None if base.starts_with("http:") => http.tls_certs_only([]),
            None => http,
        };
        let http =
            http.build().map_err(|e| CliError::Failed(format!("cannot set up HTTP: {e}")))?;
        Ok(Self { base, http })
    }

    /// The URL without a trailing slash.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Starts a request for `path`, which begins with `/`. Finish it with [`Self::send`].
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Sends a request. Only a 2xx status counts as success.
    ///
    /// # Errors
    /// [`CliError::Unreachable`] if nothing answers, [`CliError::Refused`] if the node answers with
    /// an error.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, CliError> {
        let response = request.send().await.map_err(|e| self.transport_error(&e))?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.refusal(response).await)
    }

    /// GETs `path` and parses the answer as JSON.
    ///
    /// # Errors
    /// Those of [`Self::send`], and [`CliError::Failed`] if the answer does not have the expected
    /// format, as from a node of another version.
    pub async fn get_json<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(String, String)],
    ) -> Result<T, CliError> {
        let response = self.send(self.request(Method::GET, path).query(query)).await?;
        self.json(response).await
    }

    /// GETs the state of work that goes on without this command, such as a backup. A restart of a
    /// node or a proxy must not make that work look failed.
    ///
    /// # Errors
    /// [`CliError::Unknown`] if no node has answered for a minute; else as [`Self::get_json`].
    pub async fn poll<T: DeserializeOwned>(&self, path: &str, what: &str) -> Result<T, CliError> {
        let until = Instant::now() + POLL_TIME_MAX;
        loop {
            let request = self.request(Method::GET, path).timeout(POLL_ANSWER_TIME_MAX);
            match async { self.json(self.send(request).await?).await }.await {
                Err(error) if error.is_retryable() && Instant::now() >= until => {
                    return Err(CliError::Unknown(format!(
                        "cannot follow the {what}, which may still be running (see `GET {path}`): \
                         {error}"
                    )));
                }
                Err(error) if error.is_retryable() => tokio::time::sleep(POLL_PAUSE).await,
                answer => return answer,
            }
        }
    }

    /// Parses the body of an answer as JSON.
    ///
    /// # Errors
    /// Those of [`Self::get_json`].
    pub async fn json<T: DeserializeOwned>(&self, response: Response) -> Result<T, CliError> {
        let bytes = response.bytes().await.map_err(|e| self.transport_error(&e))?;
        serde_json::from_slice(&bytes).map_err(|e| {
            CliError::Failed(format!(
                "{} does not answer like a Tallymesh node of this version: {e}",
                self.base
            ))
        })
    }

    /// Converts a failure to send a request or receive its response into a `CliError`.
    pub fn transport_error(&self, error: &reqwest::Error) -> CliError {
        let mut detail = String::new();
        let mut cause: Option<&dyn std::error::Error> = Some(error);
        while let Some(e) = cause {
            detail = e.to_string();
            cause = e.source();
        }
        if error.is_timeout() {
            "it did not answer in time".clone_into(&mut detail);
        }
        about_certificate(&self.base, &detail)
            .unwrap_or_else(|| CliError::Unreachable { url: self.base.clone(), detail })
    }

    /// Converts a response with an error status into a `CliError`.
    pub async fn refusal(&self, mut response: Response) -> CliError {
        let status = response.status();
        let location = response.headers().get(LOCATION).and_then(|to| to.to_str().ok());
        if let Some(location) = location.filter(|_| status.is_redirection()) {
            let (base, location) = (&self.base, location.split('?').next().unwrap_or_default());
            return CliError::Usage(format!(
                "{base} redirects to {location}: give the node's own address with --url"
            ));
        }
        let mut body = Vec::new();
        while let Ok(Some(chunk)) = response.chunk().await {
            body.extend_from_slice(&chunk);
            if body.len() > ERROR_BODY_BYTES_MAX {
                break;
            }
        }
        match serde_json::from_slice::<Problem>(&body) {
            Ok(problem) => CliError::Refused(Box::new(problem)),
            Err(_) => match from_proxy(status) {
                Some(detail) => CliError::Unreachable { url: self.base.clone(), detail },
                None => CliError::Failed(format!(
                    "{} answered {status}, but not like a Tallymesh node",
                    self.base
                )),
            },
        }
    }
}

/// Describes a status with which proxies stand in for a node that is away. Those from 520 on are
/// Cloudflare's.
fn from_proxy(status: StatusCode) -> Option<String> {
    match status.as_u16() {
        code @ (504 | 524) => Some(format!(
            "a proxy stopped waiting for it ({code}); a change may still be carried out"
        )),
        code @ (500 | 502 | 503 | 520..=523) => Some(format!("a proxy answered {code}")),
        _ => None,
    }
}

/// Describes a certificate error: something answers at the address, but cannot be trusted.
fn about_certificate(url: &str, detail: &str) -> Option<CliError> {
    let why = detail.strip_prefix("invalid peer certificate: ")?;
    let what_to_do = if why.contains("CaUsedAsEndEntity") {
        "\nIt is a CA certificate. Create one for the node with `-addext \
         basicConstraints=critical,CA:FALSE`."
    } else if why.contains("UnknownIssuer") {
        "\nUse --ca FILE with the CA that signed it. A self-signed certificate is its own CA."
    } else {
        ""
    };
    Some(CliError::Unknown(format!("the certificate of {url} is not trusted: {why}{what_to_do}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(url: &str) -> ServerArgs {
        ServerArgs::at(url)
    }

    #[test]
    fn a_key_is_not_sent_in_the_clear_where_the_first_node_has_tls() {
        let args = ServerArgs::with(
            "https://a",
            KeyArgs { key: Some(Secret("k".to_owned())), key_file: None },
        );
        let key_for = |url: &str| args.for_node(url.to_owned()).key.read().expect("no file");
        assert_eq!(
            (key_for("https://b").as_deref(), key_for("http://b"), key_for("b:7070")),
            (Some("k"), None, None)
        );
        assert!(!format!("{args:?}").contains("\"k\""));
    }

    #[test]
    fn an_address_may_leave_out_the_scheme_and_end_in_a_slash() {
        assert_eq!(
            Client::new(&server("localhost:7070/")).expect("valid").base(),
            "http://localhost:7070"
        );
        for url in ["ftp://example.org", "http://", "http://a b"] {
            assert_eq!(Client::new(&server(url)).expect_err(url).exit_code(), 2, "{url}");
        }
    }

    #[test]
    fn a_certificate_that_is_not_trusted_is_no_missing_node() {
        for (why, what_to_do) in [
            ("UnknownIssuer", "--ca FILE"),
            ("Other(OtherError(CaUsedAsEndEntity))", "CA:FALSE"),
            ("Expired", "Expired"),
        ] {
            let error = about_certificate("https://a", &format!("invalid peer certificate: {why}"))
                .expect("about it");
            assert!(
                error.exit_code() == 3
                    && !error.is_retryable()
                    && error.to_string().contains(what_to_do),
                "{error}"
            );
        }
        assert!(about_certificate("https://a", "Connection refused (os error 111)").is_none());
    }

    #[test]
    fn refusals_say_what_to_do_and_exit_by_kind() {
        let problem = Problem::new(ErrorCode::UnknownMetric, "no event or metric `page_veiw`")
            .did_you_mean(Some("page_view".to_owned()));
        let error = CliError::Refused(Box::new(problem));
        assert_eq!(error.exit_code(), 1);
        assert_eq!(
            error.to_string(),
            "unknown metric: no event or metric `page_veiw`\nDid you mean `page_view`?"
        );
        assert_eq!(
            CliError::Refused(Box::new(Problem::new(ErrorCode::BadTimeZone, "x"))).exit_code(),
            2
        );
    }

    #[tokio::test]
    async fn a_port_without_a_node_is_unreachable() {
        // The port is free, because the listener was dropped.
        let port = std::net::TcpListener::bind("127.0.0.1:0")
            .and_then(|l| l.local_addr())
            .expect("a free port")
            .port();
        let client = Client::new(&server(&format!("127.0.0.1:{port}"))).expect("valid");
        let error =
            client.get_json::<serde_json::Value>("/health", &[]).await.expect_err("nobody answers");
        assert_eq!(error.exit_code(), 3);
        assert!(error.is_retryable() && error.to_string().contains("tallymesh serve"), "{error}");
    }
}
