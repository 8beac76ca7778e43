//! Replaces `consume.rs` in builds without the feature `kafka-consume`, which compiles librdkafka.

use tallymesh_cli::CliError;

/// Send events from Kafka topics to a node (not available in this build).
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct ConsumeArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    rest: Vec<String>,
}

/// # Errors
/// Always; the message says which build has this command.
pub async fn run(_: ConsumeArgs) -> Result<(), CliError> {
    Err(CliError::Usage(
        "this build cannot read from Kafka; releases can, and `make build` builds one".to_owned(),
    ))
}
