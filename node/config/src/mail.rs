//! Mail settings of alert channels: the SMTP server, the sender and the recipients.

use lettre::message::Mailbox;
use percent_encoding::percent_decode_str;
use url::Url;

/// Maximum number of recipients of one channel.
const RECIPIENTS_MAX: usize = 50;
const HOW_TO_WRITE: &str = "`server` is an SMTP server, such as \
                            smtp://user:password@mail.example.com:587; in the password, write # \
                            as %23, / as %2F, ? as %3F and % as %25";

/// An SMTP server, parsed from its URL.
pub struct Server {
    pub host: String,
    pub port: u16,
    /// User name and password.
    pub login: Option<(String, String)>,
    /// Whether TLS begins with the first byte (SMTPS) rather than with STARTTLS.
    pub uses_implicit_tls: bool,
    /// Whether mail is sent without TLS.
    pub is_unencrypted: bool,
}

impl Server {
    /// Parses the URL of an SMTP server.
    ///
    /// # Errors
    /// The URL is invalid; the message says how to write it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let bad = || HOW_TO_WRITE.to_owned();
        let url = Url::parse(text.trim()).map_err(|_| bad())?;
        let is_unencrypted = match url.query() {
            None => false,
            Some("tls=off") => true,
            Some(_) => return Err(bad()),
        };
        let host = url.host_str().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        if !["smtp", "smtps"].contains(&url.scheme())
            || host.is_empty()
            || url.path().len() > 1
            || url.fragment().is_some()
        {
            return Err(bad());
        }
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = match (decoded(url.username()), decoded(url.password().unwrap_or_default())) {
            (user, password) if user.is_empty() && password.is_empty() => None,
            (user, password) if user.is_empty() || password.is_empty() => {
                return Err(format!(
                    "`server` has a user or a password, but not both. {HOW_TO_WRITE}"
                ));
            }
            login => Some(login),
        };
        let is_smtps = url.scheme() == "smtps";
        let port = url.port().unwrap_or(if is_smtps { 465 } else { 587 });
        // The port decides between TLS from the first byte and STARTTLS; people often choose the
        // wrong scheme.
        let uses_implicit_tls = match port {
            465 => true,
            25 | 587 | 2525 => false,
            _ => is_smtps,
        };
        Ok(Self {
            host: host.to_owned(),
            port,
            login,
            uses_implicit_tls,
            is_unencrypted: is_unencrypted && !uses_implicit_tls,
        })
    }
}

/// Parses one mail address, with or without a display name.
///
/// # Errors
/// The text is not exactly one address.
pub fn mailbox(text: &str) -> Result<Mailbox, String> {
    let bad = || {
        format!(
            "`{text}` is not a single mail address, such as ops@example.com or \"Ops \
             <ops@example.com>\"; write several as a list"
        )
    };
    let is_one = text.matches('@').count() == 1 && !text.contains([',', ';']);
    let mailbox: Mailbox = text.trim().parse().ok().filter(|_| is_one).ok_or_else(bad)?;
    let address: &str = mailbox.email.as_ref();
    if address.is_ascii() {
        Ok(mailbox)
    } else {
        Err(format!(
            "`{text}`: not every server accepts such letters; write a domain that has them as \
             xn--…"
        ))
    }
}

/// Checks all mail settings of a channel.
///
/// # Errors
/// A field is invalid. The error has its name, and says what to write instead.
pub fn check(server: &str, from: &str, to: &[String]) -> Result<(), (&'static str, String)> {
    if server.is_empty() {
        let why = "`server` is an SMTP server, such as smtp://user:password@mail.example.com:587; \
                   the operator can set one for all channels (`alerts.mail_server`)";
        return Err(("server", why.to_owned()));
    }
    Server::parse(server).map_err(|why| ("server", why))?;
    mailbox(from).map_err(|why| ("from", why))?;
    if to.is_empty() || to.len() > RECIPIENTS_MAX {
        return Err(("to", format!("`to` needs 1 to {RECIPIENTS_MAX} mail addresses")));
    }
    to.iter().try_for_each(|to| mailbox(to).map(drop)).map_err(|why| ("to", why))
}

/// The mail server from `[alerts]`, for channels that have none of their own.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefaultMail<'a> {
    pub server: &'a str,
    pub from: &'a str,
}

impl DefaultMail<'_> {
    /// Checks the default mail settings.
    ///
    /// # Errors
    /// A setting is invalid. The error has its name, and says what to write instead.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        let checked = check(self.server, self.from, &[self.from.to_owned()]);
        checked.map_err(|(field, why)| {
            (if field == "server" { "alerts.mail_server" } else { "alerts.mail_from" }, why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_read_with_whatever_its_password_has() {
        let of = |text: &str| {
            Server::parse(text)
                .map(|s| (s.host, s.port, s.login, s.uses_implicit_tls, s.is_unencrypted))
        };
        let login = |user: &str, password: &str| Some((user.to_owned(), password.to_owned()));
        let host = || "mail.example.com".to_owned();
        assert_eq!(
            of("smtp://me@example.com:p@%23s&+%25@mail.example.com"),
            Ok((host(), 587, login("me@example.com", "p@#s&+%"), false, false))
        );
        assert_eq!(of("smtp://mail.example.com:465"), Ok((host(), 465, None, true, false)));
        assert_eq!(
            of("smtps://mail.example.com:587"),
            Ok((host(), 587, None, false, false)),
            "the port decides"
        );
        assert_eq!(of("smtp://[::1]:25?tls=off"), Ok(("::1".to_owned(), 25, None, false, true)));
        for bad in [
            "",
            "mail.example.com:587",
            "https://a.example",
            "smtp://u:a#b@a.example",
            "smtp://u:1/b@a.example",
            "smtp://u@a.example",
            "smtp://u:1?b@a.example",
        ] {
            assert!(
                Server::parse(bad).is_err_and(|why| why.contains("smtp://user:password@")),
                "{bad}"
            );
        }
    }

    #[test]
    fn each_recipient_is_one_address() {
        let good = |to: &[&str]| {
            check(
                "smtp://a.example",
                "Tallymesh <t@a.example>",
                &to.iter().map(|to| (*to).to_owned()).collect::<Vec<_>>(),
            )
        };
        assert_eq!(good(&["a@a.example", "\"B\" <b@a.example>"]), Ok(()));
        for bad in [
            &[] as &[&str],
            &["a@a.example, b@a.example"],
            &["a@a.example;b@a.example"],
            &["a"],
            &["ä@a.example"],
            &["a@a.example\r\nBcc: b@a.example"],
        ] {
            assert!(good(bad).is_err_and(|(field, _)| field == "to"), "{bad:?}");
        }
    }
}
