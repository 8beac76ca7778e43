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
use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};

use super::destination::{DeliveryError, HOW_TO_ALLOW, is_public};
use super::{Outgoing, mail};
use crate::config::{Alerts, Secret};
use crate::limits::{CHANNEL_ANSWER_BYTES_MAX, CHANNEL_TIMEOUT};

pub struct Notifier {
    client: reqwest::Client,
    may_be_private: bool,
    /// The cluster's mail server; empty if there is none.
    mail_server: Secret,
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
                return mail::deliver(&email, self.may_be_private, &self.mail_server).await;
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
        let mut request =
            self.client.post(url).header("content-type", "application/json").body(outgoing.body);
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
            } else {
                DeliveryError::Retryable { why, after: None }
            }
        })?;
        let status = answer.status();
        if status.is_success() {
            return Ok(());
        }
        let after = answer
            .headers()
            .get("retry-after")
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .map(Duration::from_secs);
        let mut said = Vec::new();
        while let Ok(Some(chunk)) = answer.chunk().await {
            said.extend_from_slice(&chunk);
            if said.len() >= CHANNEL_ANSWER_BYTES_MAX {
                said.truncate(CHANNEL_ANSWER_BYTES_MAX);
                break;
            }
        }
        let said: String = String::from_utf8_lossy(&said)
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();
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
