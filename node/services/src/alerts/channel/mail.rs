//! Sends alerts by SMTP. TLS is required over the internet, but optional for servers in a private
//! network.

mod email;

use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;

use lettre::Address;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::cut;
use crate::config::mail::{Server, mailbox};
use crate::limits::{CHANNEL_ANSWER_BYTES_MAX, CHANNEL_GIVE_UP_AFTER_MS, CHANNEL_TIMEOUT};

use super::destination::{DeliveryError, addresses, is_public};
pub use email::Email;

/// Timeout for each address of the server.
const DIAL_MAX: Duration = Duration::from_secs(4);
/// How long to wait for the server to close the session.
const GOODBYE_MAX: Duration = Duration::from_secs(1);
/// How long the server may take to accept the text. Many scan it first, and deliver it even if the
/// sender has stopped waiting.
const SCAN_TIME_MAX: Duration = Duration::from_secs(60);
/// How long recipients who were put off are tried again once others have the mail. That outlasts
/// greylisting.
const PUT_OFF_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// How long it is remembered who has a mail: longer than any message is retried.
const SERVED_TIME_MAX: Duration = Duration::from_millis(2 * CHANNEL_GIVE_UP_AFTER_MS as u64);

const HOW_TO_TRUST: &str = "for certificates of your own, add their CA to the node's system, or \
                            to the file that SSL_CERT_FILE names in its environment";

/// The mails that only some of their recipients have, by id: since when, and who.
#[derive(Default)]
pub struct Served(Mutex<HashMap<String, (Instant, Vec<Address>)>>);

impl Served {
    fn of(&self, email: &Email) -> Vec<Address> {
        self.0.lock().get(&email.id).map(|(_, who)| who.clone()).unwrap_or_default()
    }

    /// Adds recipients who have a mail, and returns whether the others are still worth waiting for.
    fn add(&self, email: &Email, who: Vec<Address>) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, (since, _)| since.elapsed() < SERVED_TIME_MAX);
        let (since, known) = all.entry(email.id.clone()).or_insert((Instant::now(), Vec::new()));
        known.extend(who);
        since.elapsed() < PUT_OFF_TIME_MAX
    }
}

/// What the server has said about the recipients.
#[derive(Default)]
struct Recipients {
    accepted: Vec<Address>,
    /// Addresses with the server's reasons.
    refused: Vec<String>,
    /// Whether any refusal is temporary.
    are_put_off: bool,
}

/// Sends an e-mail over SMTP, to the recipients who are not `served` yet.
///
/// # Errors
/// Why the mail was not delivered, or not to every recipient. The error contains no secrets.
pub async fn deliver(
    email: &Email,
    may_be_private: bool,
    served: &Served,
) -> Result<(), DeliveryError> {
    if email.server.0.is_empty() || email.from.is_empty() {
        // The node that saved the channel had these settings, and the next one to send may, too.
        let why = "the sending node lacks `alerts.mail_server` or `alerts.mail_from`: set both on \
                   every node, or give the channel its own `server` and `from`";
        return Err(DeliveryError::Retryable { why: why.to_owned(), after: None });
    }
    let server = Server::parse(&email.server.0).map_err(DeliveryError::Permanent)?;
    let from = mailbox(&email.from).map_err(DeliveryError::Permanent)?;
    let to = email.to.iter().map(|to| mailbox(to)).collect::<Result<Vec<_>, _>>();
    let to = to.map_err(DeliveryError::Permanent)?;
    let written = email.written(&from, &to).map_err(DeliveryError::Permanent)?;
    let (Server { host, port, .. }, earlier) = (&server, served.of(email));
    let to = Vec::from_iter(to.into_iter().map(|to| to.email).filter(|to| !earlier.contains(to)));

    let announced = timeout(CHANNEL_TIMEOUT, announce(&server, &from.email, to, may_be_private));
    let Ok(announced) = announced.await else {
        let why = format!(
            "{host} did not accept the mail within {} s: is port {port} right (587 and 465 are \
             usual), and open from here?",
            CHANNEL_TIMEOUT.as_secs()
        );
        return Err(DeliveryError::Retryable { why, after: None });
    };
    let (mut connection, Recipients { accepted, refused, are_put_off }) = announced?;
    if !accepted.is_empty() {
        submit(&mut connection, host, &written).await?;
    }
    // The server has accepted the mail, even if closing the session fails.
    drop(timeout(GOODBYE_MAX, connection.quit()).await);
    if refused.is_empty() {
        return Ok(());
    }
    let refused = refused.join(", and ");
    Err(if accepted.is_empty() && earlier.is_empty() {
        let why = format!("{host} does not accept mail for {refused}");
        match are_put_off {
            true => DeliveryError::Retryable { why, after: None },
            false => DeliveryError::Permanent(why),
        }
    } else {
        let why = format!("not all recipients were accepted; {refused} was refused");
        match are_put_off && served.add(email, accepted) {
            true => DeliveryError::InPart(why),
            false => DeliveryError::Permanent(why),
        }
    })
}

/// Logs in, and names the sender and the recipients. A refused recipient does not prevent delivery
/// to the others.
async fn announce(
    server: &Server,
    from: &Address,
    to: Vec<Address>,
    may_be_private: bool,
) -> Result<(AsyncSmtpConnection, Recipients), DeliveryError> {
    let mut connection = connect(server, from.domain(), may_be_private).await?;
    let host = &server.host;
    if let Some((user, password)) = &server.login {
        let login = Credentials::new(user.clone(), password.clone());
        let what = format!(
            "{host} does not accept the user and password (many providers require an app password)"
        );
        connection.auth(DEFAULT_MECHANISMS, &login).await.map_err(|e| undelivered(&what, &e))?;
    }
    let named = connection.command(Mail::new(Some(from.clone()), Vec::new())).await;
    named.map_err(|e| undelivered(&format!("{host} does not accept mail from {from}"), &e))?;
    let mut recipients = Recipients::default();
    for address in to {
        match connection.command(Rcpt::new(address.clone(), Vec::new())).await {
            Ok(_) => recipients.accepted.push(address),
            Err(error) => {
                recipients.refused.push(format!("{address} ({})", said(&error)));
                recipients.are_put_off |= is_temporary(&error);
            }
        }
    }
    Ok((connection, recipients))
}

/// Hands over the text of the mail.
async fn submit(
    connection: &mut AsyncSmtpConnection,
    host: &str,
    written: &[u8],
) -> Result<(), DeliveryError> {
    let handed = async {
        connection.command(Data).await?;
        connection.message(written).await
    };
    let answer = timeout(SCAN_TIME_MAX, handed).await.map_err(|_| {
        let seconds = SCAN_TIME_MAX.as_secs();
        DeliveryError::Unanswered(format!("{host} did not confirm the mail within {seconds} s"))
    })?;
    answer.map(drop).map_err(|e| undelivered(&format!("{host} did not accept the mail"), &e))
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
    if is_temporary(error) {
        DeliveryError::Retryable { why, after: None }
    } else {
        DeliveryError::Permanent(why)
    }
}

fn is_temporary(error: &Error) -> bool {
    !error.is_permanent() && !error.is_client()
}

/// Returns the server's reply as text, or the error message if there was no reply.
fn said(error: &Error) -> String {
    let code = error.status().map(|code| format!("{code} ")).unwrap_or_default();
    let text = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let line: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    cut(&format!("{code}{line}"), CHANNEL_ANSWER_BYTES_MAX)
}
