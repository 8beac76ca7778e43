//! `tallymesh health`: reports as an exit code whether a node accepts writes, and lists what needs
//! attention. It also serves as the health check in containers, which have no `curl`.

use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;

use crate::client::{CliError, Client, ServerArgs};
use crate::output::print_text;

/// Maximum wait for the warnings. A container's health check has only a few seconds.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  Exits with 0 if the node accepts writes, 1 (with the reason) if it does not, and 3 if it does \
                        not respond:
    tallymesh health

  Warnings are listed too, and do not change the exit code. If the cluster has keys, they need \
                        one that may view the cluster.

  In a container's health check:
    HEALTHCHECK CMD [\"tallymesh\", \"health\"]";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct HealthArgs {
    #[command(flatten)]
    server: ServerArgs,
}

/// The messages in the answer of `/health`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Messages {
    reasons: Vec<String>,
    warnings: Vec<String>,
    /// Null if the messages are withheld, too.
    buffered_events: Option<u64>,
}

pub async fn run(args: HealthArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let ready = client.request(Method::GET, "/ready").send().await;
    let ready = ready.map_err(|e| client.transport_error(&e))?;
    print_warnings(&client).await;
    if !ready.status().is_success() {
        return Err(client.refusal(ready).await);
    }
    print_text(&ready.text().await.map_err(|e| client.transport_error(&e))?)
}

async fn print_warnings(client: &Client) {
    // A failing node answers 503, with the same body.
    let messages = async { client.request(Method::GET, "/health").send().await?.json().await };
    match tokio::time::timeout(WARNINGS_TIMEOUT, messages).await {
        Ok(Ok(Messages { buffered_events: None, .. })) => {
            eprintln!("warnings are shown only with a key that may view the cluster (--key)");
        }
        Ok(Ok(Messages { reasons, warnings, .. })) => {
            reasons.iter().chain(&warnings).for_each(|message| eprintln!("warning: {message}"));
        }
        Ok(Err(error)) => eprintln!("cannot read the node's warnings: {error}"),
        Err(_) => eprintln!("cannot read the node's warnings: no answer in time"),
    }
}
