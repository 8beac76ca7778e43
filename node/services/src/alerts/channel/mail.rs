//! Sends alerts by SMTP. TLS is required over the internet, but optional for servers in a private
//! network.

mod email;

use std::error::Error as _;
use std::time::Duration;

use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;

use super::cut;
use crate::config::Secret;
use crate::config::mail::{Server, mailbox};
use crate::limits::{CHANNEL_ANSWER_BYTES_MAX, CHANNEL_TIMEOUT};

use super::destination::{DeliveryError, addresses, is_public};
pub use email::Email;

/// Timeout for each address of the server.
const DIAL_MAX: Duration = Duration::from_secs(4);
/// How long to wait for the server to close the session.
const GOODBYE_MAX: Duration = Duration::from_secs(1);

const HOW_TO_TRUST: &str = "for certificates of your own, add their CA to the node's system, or \
                            to the file that SSL_CERT_FILE names in its environment";
/// Sends an e-mail over SMTP.
///
/// # Errors
/// Why the mail was not delivered, or not to every recipient. The error contains no secrets.
pub async fn deliver(
    email: &Email,
    may_be_private: bool,
    own_server: &Secret,
) -> Result<(), DeliveryError> {
    if email.server.0.is_empty() || email.from.is_empty() {
        // The node that saved the channel had these settings, and the next one to send may, too.
        let why = "the sending node lacks `alerts.mail_server` or `alerts.mail_from`: set both on \
                   every node, or give the channel its own `server` and `from`";
        return Err(DeliveryError::Retryable { why: why.to_owned(), after: None });
    }
    let server = Server::parse(&email.server.0).map_err(DeliveryError::Permanent)?;
    // The cluster's own mail server was chosen by the operators, so it may have a private address.
    let may_be_private = may_be_private || email.server == *own_server;
    let submitted =
        tokio::time::timeout(CHANNEL_TIMEOUT, submit(email, &server, may_be_private)).await;
    let Ok(submitted) = submitted else {
        let (Server { host, port, .. }, seconds) = (&server, CHANNEL_TIMEOUT.as_secs());
        let why = format!(
            "{host} did not accept the mail within {seconds} s: is port {port} right (587 and 465 \
             are usual), and open from here?"
        );
        return Err(DeliveryError::Retryable { why, after: None });
    };
    let (mut connection, refused) = submitted?;
    // The server has accepted the mail, even if closing the session fails.
    drop(tokio::time::timeout(GOODBYE_MAX, connection.quit()).await);
    if refused.is_empty() {
        return Ok(());
    }
    Err(DeliveryError::Permanent(format!(
        "not all recipients were accepted; {} was refused",
        refused.join(", and ")
    )))
}

/// Submits the mail to the server. Also returns recipients that the server refused.
async fn submit(
    email: &Email,
    server: &Server,
    may_be_private: bool,
) -> Result<(AsyncSmtpConnection, Vec<String>), DeliveryError> {
    let from = mailbox(&email.from).map_err(DeliveryError::Permanent)?;
    let to = email
        .to
        .iter()
        .map(|to| mailbox(to))
        .collect::<Result<Vec<_>, _>>()
        .map_err(DeliveryError::Permanent)?;
    let written = email.written(&from, &to).map_err(DeliveryError::Permanent)?;
    let mut connection = connect(server, from.email.domain(), may_be_private).await?;
    let host = &server.host;
    if let Some((user, password)) = &server.login {
        let login = Credentials::new(user.clone(), password.clone());
        let what = format!(
            "{host} does not accept the user and password (many providers require an app password)"
        );
        connection.auth(DEFAULT_MECHANISMS, &login).await.map_err(|e| undelivered(&what, &e))?;
    }
    let sender = Mail::new(Some(from.email.clone()), Vec::new());
    connection.command(sender).await.map_err(|e| {
        undelivered(&format!("{host} does not accept mail from {}", from.email), &e)
    })?;
    let (mut refused, mut last) = (Vec::new(), None);
    for mailbox in &to {
        if let Err(error) = connection.command(Rcpt::new(mailbox.email.clone(), Vec::new())).await {
            refused.push(format!("{} ({})", mailbox.email, said(&error)));
            last = Some(error);
        }
    }
    // A refused recipient does not prevent delivery to the others.
    if let Some(error) = last.filter(|_| refused.len() == to.len()) {
        return Err(undelivered(
            &format!("{host} does not accept mail for {}", email.to.join(", ")),
            &error,
        ));
    }
    let not_taken = |error: Error| undelivered(&format!("{host} did not accept the mail"), &error);
    connection.command(Data).await.map_err(not_taken)?;
    connection.message(&written).await.map_err(not_taken)?;
    Ok((connection, refused))
}

/// Connects with TLS, or without it in a private network.
async fn connect(
    server: &Server,
    own_name: &str,
    may_be_private: bool,
) -> Result<AsyncSmtpConnection, DeliveryError> {
    let Server { host, port, uses_implicit_tls, is_unencrypted, .. } = server;
    let found = addresses(host, *port, may_be_private).await?;
    let is_far = found.iter().any(|address| is_public(address.ip()));
    let own_name = ClientId::Domain(own_name.to_owned());
    let at_once = if *uses_implicit_tls { Some(tls(host).await?) } else { None };
    let connected = AsyncSmtpConnection::connect_tokio1(
        found.as_slice(),
        Some(DIAL_MAX),
        &own_name,
        at_once,
        None,
    )
    .await;
    let mut connection = connected.map_err(|e| {
        undelivered(&trusted(format!("no connection to {host}, port {port}"), &e), &e)
    })?;
    if *uses_implicit_tls {
        return Ok(connection);
    }
    if connection.can_starttls() && !is_unencrypted {
        let what = || {
            format!(
                "{host} does not complete a TLS handshake; in your own network, `?tls=off` \
                 disables TLS"
            )
        };
        connection
            .starttls(tls(host).await?, &own_name)
            .await
            .map_err(|e| undelivered(&trusted(what(), &e), &e))?;
    } else if is_far {
        let why = format!(
            "mail over the internet has to be encrypted, and {host} does not offer TLS at port \
             {port}: try 465"
        );
        return Err(DeliveryError::Permanent(why));
    }
    Ok(connection)
}

/// Settings to verify the server's certificate.
async fn tls(host: &str) -> Result<TlsParameters, DeliveryError> {
    let host = host.to_owned();
    // Reads the system's certificates, which blocks.
    let made = tokio::task::spawn_blocking(move || TlsParameters::new(host)).await;
    let made = made.map_err(|e| DeliveryError::Retryable { why: e.to_string(), after: None })?;
    made.map_err(|e| undelivered("this system cannot verify certificates", &e))
}

/// If the error is about the certificate, appends a hint on how to trust it.
fn trusted(what: String, error: &Error) -> String {
    if said(error).contains("certificate") { format!("{what} ({HOW_TO_TRUST})") } else { what }
}

fn undelivered(what: &str, error: &Error) -> DeliveryError {
    let why = format!("{what}: {}", said(error));
    if error.is_permanent() || error.is_client() {
        DeliveryError::Permanent(why)
    } else {
        DeliveryError::Retryable { why, after: None }
    }
}

/// Returns the server's reply as text, or the error message if there was no reply.
fn said(error: &Error) -> String {
    let code = error.status().map(|code| format!("{code} ")).unwrap_or_default();
    let text = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let line: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    cut(&format!("{code}{line}"), CHANNEL_ANSWER_BYTES_MAX)
}
