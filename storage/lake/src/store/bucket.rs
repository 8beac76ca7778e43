//! Makes the client of a bucket from its URL and the `AWS_` variables of the environment.
//!
//! The S3 client panics at its first request if an address or a key is malformed, so they are
//! validated here. Errors never repeat a value, because it may be a secret in the wrong place.

use std::collections::BTreeMap;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::{Certificate, ClientOptions, RetryConfig};
use url::Url;

const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// The variables that may name a server. The first that is set counts.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const NO_KEYS: &str = "keys belong in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

pub(super) struct Bucket {
    pub client: AmazonS3,
    /// The URL without its options.
    pub place: String,
    pub prefix: String,
    /// What other programs need besides credentials, as properties of an Iceberg catalogue.
    pub access: Vec<(&'static str, String)>,
}

impl Bucket {
    /// `address` is what follows `s3://`. Its options take precedence over the environment.
    pub fn open(
        address: &str,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, String> {
        let variables = aws_variables(environment);
        let (path, options) = address.split_once('?').unwrap_or((address, ""));
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        // A secret key may contain slashes, and Ceph writes `tenant:bucket`.
        if name.contains('@') || (name.contains(':') && address.contains('@')) {
            return Err(format!("the URL would show its keys in logs: {NO_KEYS}"));
        }
        if !is_name(name) {
            return Err("a bucket's name consists of letters, digits, dots and hyphens".to_owned());
        }
        let mut builder = builder_for(&variables)?.with_bucket_name(name);
        let mut endpoint = ENDPOINT_VARIABLES
            .into_iter()
            .find_map(|origin| Some((origin, variables.get(origin)?.as_str())));
        for option in options.split('&').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                Some(("endpoint", value)) => endpoint = Some(("the option endpoint", value)),
                Some(("region", "")) => {}
                Some(("region", value)) => builder = builder.with_region(value),
                _ => return Err(format!("the only options are endpoint and region; {NO_KEYS}")),
            }
        }
        // The caller limits the time of each request.
        let mut client = ClientOptions::new().with_timeout_disabled();
        let (mut access, mut has_tls) = (Vec::new(), true);
        if let Some((origin, value)) = endpoint {
            let server = server_address(value).ok_or_else(|| {
                format!("{origin} must be http://host:port or https://host, without keys")
            })?;
            has_tls = server.starts_with("https://");
            client = client.with_allow_http(!has_tls);
            builder = builder.with_config(Key::S3Endpoint, &server);
            // Self-hosted servers usually have no host name per bucket.
            access.extend([("s3.endpoint", server), ("s3.path-style-access", "true".to_owned())]);
        }
        if let Some(region) = builder.get_config_value(&Key::Region) {
            if !is_name(&region) || (endpoint.is_none() && region.contains(':')) {
                return Err("the region (or AWS_REGION) must be a name like eu-west-1".to_owned());
            }
            access.extend([("s3.region", region.clone()), ("client.region", region)]);
        }
        if let Some(file) = variables.get("AWS_CA_BUNDLE").filter(|_| has_tls) {
            client =
                authorities(file)?.into_iter().fold(client, ClientOptions::with_root_certificate);
        }
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let client = builder.with_client_options(client).with_retry(retry).build();
        let client = client.map_err(|error| super::explain::explain(&error))?;
        Ok(Self { client, place: format!("s3://{path}"), prefix: prefix.to_owned(), access })
    }
}

/// Secrets that were made with `echo` end in a line break, and templates leave unused variables
/// empty. Neither is meant.
fn aws_variables(all: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
    all.into_iter()
        .map(|(name, value)| (name, value.trim().to_owned()))
        .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        .collect()
}

fn builder_for(variables: &BTreeMap<String, String>) -> Result<AmazonS3Builder, String> {
    // Objects are deleted one by one anyway, and some servers know no other way.
    let mut builder = AmazonS3Builder::new().with_config(Key::DisableBulkDelete, "true");
    // A bucket with object lock requires checksums, but some servers refuse them.
    let checksums = variables.get("AWS_REQUEST_CHECKSUM_CALCULATION");
    if !checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in variables {
        match name.to_ascii_lowercase().parse() {
            Err(_) | Ok(Key::Client(_)) => {}
            Ok(_) if value.contains(char::is_control) => {
                return Err(format!("{name} contains a line break or another control character"));
            }
            // These are sent in headers.
            Ok(Key::AccessKeyId | Key::Token) if !value.is_ascii() => {
                return Err(format!("{name} contains a character that is not ASCII"));
            }
            Ok(key) => builder = builder.with_config(key, value),
        }
    }
    Ok(builder)
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c))
}

/// The address of a server in normal form, if both of the client's URL parsers accept it.
fn server_address(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let is_valid = ["http", "https"].contains(&url.scheme())
        && !text.contains(['@', '?', '#'])
        && url.as_str().parse::<http::Uri>().is_ok();
    is_valid.then(|| url.as_str().trim_end_matches('/').to_owned())
}

/// Reads the certificates that are trusted besides those of the system.
fn authorities(file: &str) -> Result<Vec<Certificate>, String> {
    let pem = std::fs::read(file)
        .map_err(|error| format!("the file in AWS_CA_BUNDLE cannot be read: {error}"))?;
    let found = Certificate::from_pem_bundle(&pem).ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| "the file in AWS_CA_BUNDLE has no certificates in PEM format".to_owned())
}
