//! Delivers alert messages. The user who configures a channel chooses its URL, but must not be able
//! to reach through the node what only the node can access, such as its own ports, private networks
//! or a cloud's metadata service. So every address is checked when connecting, regardless of
//! earlier DNS results, and redirects are not followed. Private addresses are only allowed with
//! `alerts.private_targets`, and for the cluster's own mail server.

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};

use super::destination::{DeliveryError, HOW_TO_ALLOW, is_public};
use super::{Outgoing, mail};
use crate::config::{Alerts, Secret};
use crate::limits::{CHANNEL_ANSWER_BYTES_MAX, CHANNEL_TIMEOUT};

/// Shorter parts of an address are not looked for in answers, in bytes.
const SECRET_BYTES_MIN: usize = 4;

pub struct Notifier {
    client: reqwest::Client,
    may_be_private: bool,
    /// The cluster's mail server; empty if there is none.
    mail_server: Secret,
    served: mail::Served,
}

/// Resolves names to public addresses only.
struct PublicResolver;

impl Resolve for PublicResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found: Vec<SocketAddr> =
                tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            let public: Vec<SocketAddr> =
                found.into_iter().filter(|address| is_public(address.ip())).collect();
            if public.is_empty() {
                return Err(format!("{} is {HOW_TO_ALLOW}", name.as_str()).into());
            }
            Ok(Box::new(public.into_iter()) as Addrs)
        })
    }
}

impl Notifier {
    /// Creates a notifier. `may_be_private` allows it to send to private networks.
    ///
    /// # Errors
    /// TLS cannot be initialized. The text is for operators.
    pub fn new(may_be_private: bool) -> Result<Self, String> {
        let builder = reqwest::Client::builder()
            .redirect(Policy::none())
            .timeout(CHANNEL_TIMEOUT)
            .user_agent(concat!("tallymesh/", env!("CARGO_PKG_VERSION")));
        // A proxy would connect to any address, so none is used.
        let builder = if may_be_private {
            builder
        } else {
            builder.no_proxy().dns_resolver(Arc::new(PublicResolver))
        };
        Ok(Self {
            client: builder.build().map_err(|e| e.to_string())?,
            may_be_private,
            mail_server: Secret::default(),
            served: mail::Served::default(),
        })
    }

    /// Creates a notifier from the node's configuration.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn of(config: &Alerts) -> Result<Self, String> {
        Ok(Self { mail_server: config.mail_server.clone(), ..Self::new(config.private_targets)? })
    }

    /// Delivers a message to its channel.
    ///
    /// # Errors
    /// Why the message was not delivered. The error contains no secrets.
    pub async fn deliver(&self, outgoing: Outgoing) -> Result<(), DeliveryError> {
        let outgoing = match outgoing {
            Outgoing::Request(request) => request,
            Outgoing::Email(email) => {
                // The operators chose the cluster's own server, so it may have a private address.
                let may_be_private = self.may_be_private || email.is_sent_by(&self.mail_server);
                return mail::deliver(&email, may_be_private, &self.served).await;
            }
        };
        let url = Url::parse(&outgoing.url)
            .map_err(|_| DeliveryError::Permanent("its URL is invalid".to_owned()))?;
        // The resolver checks names, but not literal addresses.
        let written: Option<IpAddr> = url
            .host_str()
            .and_then(|host| host.trim_start_matches('[').trim_end_matches(']').parse().ok());
        if let Some(address) =
            written.filter(|address| !self.may_be_private && !is_public(*address))
        {
            return Err(DeliveryError::Permanent(format!("{address} is {HOW_TO_ALLOW}")));
        }
        let mut request = self
            .client
            .post(url.clone())
            .header("content-type", "application/json")
            .body(outgoing.body);
        for (name, value) in outgoing.headers {
            request = request.header(name, value);
        }
        let mut answer = request.send().await.map_err(|error| {
            // The URL may contain a secret.
            let error = error.without_url();
            let mut why = error.to_string();
            let mut cause = error.source();
            while let Some(deeper) = cause {
                why = format!("{why}: {deeper}");
                cause = deeper.source();
            }
            if why.contains(HOW_TO_ALLOW) {
                DeliveryError::Permanent(why)
            } else if error.is_connect() {
                DeliveryError::Retryable { why, after: None }
            } else {
                DeliveryError::Unanswered(why)
            }
        })?;
        let status = answer.status();
        if status.is_success() {
            return Ok(());
        }
        let after = retry_after(answer.headers());
        let mut said = Vec::new();
        // A redirect names another address, which may be just as secret.
        while !status.is_redirection()
            && said.len() < CHANNEL_ANSWER_BYTES_MAX
            && let Ok(Some(chunk)) = answer.chunk().await
        {
            said.extend_from_slice(&chunk);
        }
        let said = without_secrets(&said, &url);
        let why = if said.trim().is_empty() {
            format!("it answered {status}")
        } else {
            format!("it answered {status}: {}", said.trim())
        };
        let may_help = status.is_server_error()
            || status == StatusCode::TOO_MANY_REQUESTS
            || status == StatusCode::REQUEST_TIMEOUT;
        Err(if may_help {
            DeliveryError::Retryable { why, after }
        } else {
            DeliveryError::Permanent(why)
        })
    }
}

/// The pause that a channel asks for, in seconds or as a date on its own clock.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| jiff::fmt::rfc2822::parse(text(name)?).ok();
    match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => date(RETRY_AFTER)?.duration_since(&date(DATE)?).try_into().ok(),
    }
}

/// The beginning of a channel's answer as one line. Error pages often repeat the address that was
/// asked for, so whatever follows or precedes the host in `url` is left out.
fn without_secrets(answer: &[u8], url: &Url) -> String {
    let is_cut = answer.len() >= CHANNEL_ANSWER_BYTES_MAX;
    let said = String::from_utf8_lossy(&answer[..answer.len().min(CHANNEL_ANSWER_BYTES_MAX)]);
    // Half a secret would not be recognised.
    let said = said.trim_end_matches(|c: char| is_cut && c.is_ascii_alphanumeric());
    let query = url.query().unwrap_or_default();
    let parts = [url.path(), query, url.username(), url.password().unwrap_or_default()];
    // Single words are found even if the page has escaped what is between them.
    let words = parts.iter().flat_map(|part| part.split(|c: char| !c.is_ascii_alphanumeric()));
    let secrets = parts.into_iter().chain(words).filter(|text| text.len() >= SECRET_BYTES_MIN);
    secrets.fold(said.replace(char::is_control, " "), |said, secret| said.replace(secret, "…"))
}

#[cfg(test)]
mod tests {
    use super::super::Request;
    use super::*;

    #[test]
    fn connects_only_to_public_hosts() {
        let of = |text: &str| is_public(text.parse().expect(text));
        for private in [
            "127.0.0.1",
            "10.1.2.3",
            "169.254.169.254",
            "100.64.0.1",
            "0.0.0.0",
            "::1",
            "::",
            "::ffff:127.0.0.1",
            "fd00::1",
            "fe80::1",
            "64:ff9b::7f00:1",
            "64:ff9b:1::a00:1",
            "224.0.0.1",
        ] {
            assert!(!of(private), "{private}");
        }
        assert!(of("9.9.9.9") && of("2620:fe::fe"));
    }

    #[test]
    fn answers_do_not_repeat_the_secrets_of_the_address() {
        let url = Url::parse("https://me:passw0rd@a.example/in/T0KEN123?key=K3Y456").expect("URL");
        let said = |answer: &str| without_secrets(answer.as_bytes(), &url);
        assert_eq!(said("Cannot POST /in/T0KEN123?key=K3Y456\n"), "Cannot POST …?… ");
        assert_eq!(said("&#47;in&#47;T0KEN123 me:passw0rd"), "&#47;in&#47;… me:…");
        assert_eq!(said("invalid_token"), "invalid_token");
        let cut = said(&format!("{} T0KEN123", ".".repeat(CHANNEL_ANSWER_BYTES_MAX - 7)));
        assert!(cut.ends_with(". "), "{cut}");
    }

    #[test]
    fn a_pause_is_asked_for_in_seconds_or_by_date() {
        let asked = |after: &str| {
            let fields = [(RETRY_AFTER, after), (DATE, "Sun, 10 Jan 2027 12:00:00 GMT")];
            let fields = fields.map(|(name, text)| (name, text.parse().expect("a header")));
            retry_after(&HeaderMap::from_iter(fields)).map(|pause| pause.as_secs())
        };
        assert_eq!([asked("7"), asked("Sun, 10 Jan 2027 12:02:00 GMT")], [Some(7), Some(120)]);
        assert_eq!([asked("soon"), asked("Sun, 10 Jan 2027 11:00:00 GMT")], [None, None]);
    }

    #[tokio::test]
    async fn refuses_names_and_addresses_of_this_machine() {
        let notifier = Notifier::new(false).expect("a client");
        for host in ["127.0.0.1", "[::1]", "localhost", "2130706433"] {
            let request = Request {
                url: format!("http://{host}:9/secret"),
                headers: Vec::new(),
                body: Vec::new(),
            };
            let refused = notifier.deliver(Outgoing::Request(request)).await.expect_err(host);
            assert!(
                refused.why().contains("private network") && !refused.why().contains("secret"),
                "{host}: {refused:?}"
            );
        }
    }
}
