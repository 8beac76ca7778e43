//! `tallymesh health`: reports as an exit code whether a node accepts writes. It is meant for
//! health checks in containers, which have no `curl`.

use reqwest::Method;

use crate::client::{CliError, Client, ServerArgs};
use crate::output::print_text;

const EXAMPLES: &str = "\
Examples:
  Exits with 0 if the node accepts writes, 1 (with the reason) if it does not, and 3 if it does \
                        not respond:
    tallymesh health

  In a container's health check:
    HEALTHCHECK CMD [\"tallymesh\", \"health\"]";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct HealthArgs {
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: HealthArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let answer = client.send(client.request(Method::GET, "/ready")).await?;
    let text = answer.text().await.map_err(|e| client.transport_error(&e))?;
    print_text(&text)
}
