//! Channels for alert messages, and the format that each expects.

mod mail;
mod notifier;
mod pagerduty;
mod slack;
mod webhook;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_protocol::alert::{Message, one_or_several};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use utoipa::ToSchema;

use mail::Email;
pub use notifier::Notifier;

use crate::config::Secret;
use crate::config::mail::{DefaultMail, Server, check as check_mail};
pub use destination::DeliveryError;

/// The configuration of a notification channel. Secrets are never returned. If an update omits
/// them, they keep their current values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Channel {
    /// An incoming webhook for Slack or a compatible service (Mattermost, or Discord with
    /// `/slack`).
    Slack {
        /// URL of the webhook.
        #[serde(default)]
        #[schema(
            value_type = String,
            required = false,
            example = "https://hooks.slack.com/services/T0/B0/x"
        )]
        url: Secret,
    },
    /// A PagerDuty service, using the Events API v2.
    PagerDuty {
        /// The integration key of the service.
        #[serde(default)]
        #[schema(value_type = String, required = false)]
        key: Secret,
        /// URL of the API. For EU accounts, use `https://events.eu.pagerduty.com/v2/enqueue`. If
        /// an update omits it, it stays as it is.
        #[serde(default)]
        #[schema(default = "https://events.pagerduty.com/v2/enqueue")]
        url: String,
    },
    /// A generic webhook. The payload uses the Prometheus Alertmanager format, with some additional
    /// fields.
    Webhook {
        /// The URL.
        #[serde(default)]
        #[schema(value_type = String, required = false, example = "https://example.com/alerts")]
        url: Secret,
        /// Secret used to compute the signature in `X-Tallymesh-Signature`.
        #[serde(default, skip_serializing_if = "is_none")]
        #[schema(value_type = String, required = false)]
        secret: Secret,
    },
    /// Email sent through an SMTP server. If no server is set, the cluster's `alerts.mail_server`
    /// is used.
    Email {
        /// `smtp://user:password@host:587`. In passwords, write `#`, `/`, `?` and `%` as `%23`,
        /// `%2F`, `%3F` and `%25`. Add `?tls=off` for a server in your own network that does not
        /// support TLS.
        #[serde(default)]
        #[schema(
            value_type = String,
            required = false,
            example = "smtp://alerts:password@mail.example.com:587"
        )]
        server: Secret,
        /// Sender address.
        #[serde(default)]
        #[schema(required = false, example = "Tallymesh <alerts@example.com>")]
        from: String,
        /// Recipient addresses.
        #[serde(deserialize_with = "one_or_several")]
        #[schema(example = json!(["ops@example.com"]))]
        to: Vec<String>,
    },
}

fn is_none(secret: &Secret) -> bool {
    secret.0.is_empty()
}

/// A message in the format of its channel.
#[derive(Clone, Debug, PartialEq)]
pub enum Outgoing {
    Request(Request),
    Email(Email),
}

/// An HTTP request that delivers a message.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    pub url: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

/// The context that is needed to format a message.
#[derive(Clone, Copy, Debug)]
pub struct About<'a> {
    /// Name of the channel.
    pub channel: &'a str,
    /// Base URL of the dashboard; empty if not configured.
    pub pages: &'a str,
    pub now_ms: i64,
    /// Whether the message may have been sent before.
    pub is_in_doubt: bool,
}

impl About<'_> {
    /// URL of a rule's page.
    fn page(&self, message: &Message) -> String {
        if self.pages.is_empty() {
            String::new()
        } else {
            format!("{}/alerts?rule={}", self.pages.trim_end_matches('/'), message.rule)
        }
    }
}

impl Channel {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Slack { .. } => "slack",
            Self::PagerDuty { .. } => "pagerduty",
            Self::Webhook { .. } => "webhook",
            Self::Email { .. } => "email",
        }
    }

    fn address(&self) -> &str {
        match self {
            Self::Slack { url } | Self::Webhook { url, .. } => &url.0,
            Self::PagerDuty { url, .. } => url,
            Self::Email { server, .. } => &server.0,
        }
    }

    /// The host that the channel sends to. The rest of the URL may be secret.
    pub fn host(&self) -> String {
        reqwest::Url::parse(self.address())
            .ok()
            .and_then(|url| url.host_str().map(str::to_owned))
            .unwrap_or_default()
    }

    /// Fills in omitted secrets from the previous version of the channel.
    #[must_use]
    pub fn with_secrets_of(self, before: Option<&Self>) -> Self {
        let kept = |new: Secret, old: &Secret| if new.0.is_empty() { old.clone() } else { new };
        match (self, before) {
            (Self::Slack { url }, Some(Self::Slack { url: old })) => {
                Self::Slack { url: kept(url, old) }
            }
            (Self::PagerDuty { key, url }, Some(Self::PagerDuty { key: old, url: old_url })) => {
                let url = if url.is_empty() { old_url.clone() } else { url };
                // A new URL must not receive the old key.
                let is_known = url == *old_url || url == pagerduty::address();
                Self::PagerDuty { key: if is_known { kept(key, old) } else { key }, url }
            }
            (
                Self::Webhook { url, secret },
                Some(Self::Webhook { url: old, secret: old_secret }),
            ) => {
                // A new URL must not receive the old secret.
                let secret =
                    if url.0.is_empty() || url == *old { kept(secret, old_secret) } else { secret };
                Self::Webhook { url: kept(url, old), secret }
            }
            (
                Self::Email { server, from, to },
                Some(Self::Email { server: old, from: old_from, .. }),
            ) => {
                // Whoever removes the sender as well wants the cluster's mail server.
                let is_removed = from.is_empty() && !old_from.is_empty();
                Self::Email {
                    server: if is_removed { server } else { kept(server, old) },
                    from,
                    to,
                }
            }
            (Self::PagerDuty { key, url }, _) if url.is_empty() => {
                Self::PagerDuty { key, url: pagerduty::address() }
            }
            (new, _) => new,
        }
    }

    /// Whether a tenant names a sender for the cluster's mail server. Only operators may, because
    /// that server vouches for whatever address it is given.
    pub fn borrows_sender(&self, own: DefaultMail<'_>, tenant: &Tenant) -> bool {
        let Self::Email { server, from, .. } = self else { return false };
        // With a login of its own, a tenant is judged by the server, which may be a public service.
        let uses_own_server = Server::parse(own.server).is_ok_and(|own| {
            let is_own = |named: Server| {
                let host = |of: &Server| of.host.trim_end_matches('.').to_ascii_lowercase();
                host(&named) == host(&own) && (named.login.is_none() || named.login == own.login)
            };
            server.0.is_empty() || Server::parse(&server.0).is_ok_and(is_own)
        });
        uses_own_server && !from.is_empty() && from != own.from && *tenant != Tenant::default()
    }

    /// Fills in the cluster's mail server and sender if the channel has none, or may not have one.
    #[must_use]
    pub fn completed(self, own: DefaultMail<'_>, tenant: &Tenant) -> Self {
        let is_borrowed = self.borrows_sender(own, tenant);
        let or = |said: String, own: &str| if said.is_empty() { own.to_owned() } else { said };
        match self {
            Self::Email { server, from, to } => Self::Email {
                server: Secret(or(server.0, own.server)),
                from: if is_borrowed { own.from.to_owned() } else { or(from, own.from) },
                to,
            },
            other => other,
        }
    }

    /// Validates the channel's settings.
    ///
    /// # Errors
    /// 422 naming what is missing.
    pub fn check(&self) -> Result<(), Problem> {
        let bad = |field: &str, detail: &str| {
            Err(Problem::new(ErrorCode::BadParameter, detail).field(field))
        };
        if let Self::PagerDuty { key, .. } = self
            && (key.0.is_empty()
                || key.0.len() > 100
                || !key.0.bytes().all(|b| b.is_ascii_graphic()))
        {
            return bad(
                "key",
                "PagerDuty needs the integration key of a service (Events API v2), 32 letters and \
                 digits",
            );
        }
        if let Self::Email { server, from, to } = self {
            return check_mail(&server.0, from, to).or_else(|(field, detail)| bad(field, &detail));
        }
        match reqwest::Url::parse(self.address()) {
            Ok(url) if ["http", "https"].contains(&url.scheme()) && url.host_str().is_some() => {
                Ok(())
            }
            _ => bad("url", "`url` has to be a complete address that begins with https://"),
        }
    }

    pub fn outgoing(&self, message: &Message, about: About<'_>) -> Outgoing {
        match self {
            Self::Slack { url } => Outgoing::Request(json(&url.0, slack::body(message, about))),
            Self::PagerDuty { key, url } => {
                Outgoing::Request(json(url, pagerduty::body(&key.0, message, about)))
            }
            Self::Webhook { url, secret } => {
                Outgoing::Request(webhook::request(&url.0, &secret.0, message, about))
            }
            Self::Email { server, from, to } => {
                Outgoing::Email(Email::new((server, from, to), message, about))
            }
        }
    }
}

fn json(url: &str, body: Value) -> Request {
    Request { url: url.to_owned(), headers: Vec::new(), body: body.to_string().into_bytes() }
}

/// Truncates text to a number of characters.
fn cut(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars().take(chars_max - 1).chain(['…']).collect()
}

mod destination;
#[cfg(test)]
mod tests;
