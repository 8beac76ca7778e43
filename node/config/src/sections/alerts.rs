//! `[alerts]`: how often rules are evaluated, and where messages may go.

use serde::{Deserialize, Serialize};

use super::peer::Secret;
use crate::ConfigError;
use crate::faults::{between, invalid};
use crate::mail::DefaultMail;
use crate::units::Period;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Alerts {
    /// How often rules are evaluated.
    pub every: Period,
    /// The dashboard's public URL, for links in messages.
    pub url: String,
    /// Whether messages may go to private networks, and through the proxy that the environment
    /// names.
    pub private_targets: bool,
    /// SMTP server and sender for mail channels that have none of their own.
    pub mail_server: Secret,
    pub mail_from: String,
}

impl Default for Alerts {
    fn default() -> Self {
        Self {
            every: Period::minutes(1),
            url: String::new(),
            private_targets: false,
            mail_server: Secret::default(),
            mail_from: String::new(),
        }
    }
}

impl Alerts {
    pub fn default_mail(&self) -> DefaultMail<'_> {
        DefaultMail { server: &self.mail_server.0, from: &self.mail_from }
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        between("alerts.every", self.every, Period::ms(10), Period::minutes(10))?;
        if !self.mail_server.0.is_empty() {
            self.default_mail().check().or_else(|(field, problem)| invalid(field, problem))?;
        }
        if self.url.is_empty()
            || self.url.starts_with("https://")
            || self.url.starts_with("http://")
        {
            return Ok(());
        }
        invalid(
            "alerts.url",
            format!(
                "`{}` is not a URL; write for example \"https://numbers.example.com\"",
                self.url
            ),
        )
    }
}
