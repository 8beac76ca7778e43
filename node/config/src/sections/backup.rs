//! `[backup]`: where backups go, and how often they are made.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::ConfigError;
use crate::faults::{between, invalid};
use crate::units::{OrAuto, Period};

/// Options that a bucket's URL may have. Any other one could be a secret.
const OPTIONS: [&str; 2] = ["endpoint=", "region="];

/// Minimum length of an encryption key, in characters; a shorter one could be guessed.
const KEY_CHARS_MIN: usize = 32;
const KEY_CHARS_MAX: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Backup {
    /// The default destination: a directory that all nodes share, or `s3://bucket/prefix`.
    pub url: String,
    /// How often a backup is made; zero means only on request.
    pub every: Period,
    /// How many scheduled backups are kept; 0 keeps all. `auto` follows the cluster's last
    /// scheduled backup.
    pub keep: OrAuto<u32>,
    /// File with the key that encrypts backups; empty means they are not encrypted.
    pub key_file: String,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            url: String::new(),
            every: Period::ZERO,
            keep: OrAuto::Auto,
            key_file: String::new(),
        }
    }
}

impl Backup {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        read_key(&self.key_file)
            .map(drop)
            .or_else(|problem| invalid("backup.key_file", format!("cannot be used: {problem}")))?;
        if self.every > Period::ZERO {
            between("backup.every", self.every, Period::minutes(1), Period::days(366))?;
            if self.url.is_empty() {
                return invalid(
                    "backup.url",
                    "is empty, but `backup.every` is set: say where backups go",
                );
            }
        }
        if self.url.is_empty() {
            return Ok(());
        }
        if as_path(&self.url).is_some_and(|path: &Path| !path.is_absolute()) {
            return invalid(
                "backup.url",
                "is a relative path: write an absolute one, or s3://bucket/prefix",
            );
        }
        check_url(&self.url)
            .or_else(|problem| invalid("backup.url", format!("cannot be used: {problem}")))
    }
}

/// Checks a backup URL. The error does not repeat the URL, because errors are logged and the URL
/// may contain keys.
///
/// # Errors
/// The URL is invalid; the message says why.
pub fn check_url(url: &str) -> Result<(), String> {
    let Some(bucket) = url.strip_prefix("s3://") else {
        let is_path = !url.is_empty() && (!url.contains("://") || url.starts_with("file://"));
        return if is_path {
            Ok(())
        } else {
            Err("a backup needs a directory or s3://bucket/prefix".to_owned())
        };
    };
    let (place, options) = bucket.split_once('?').unwrap_or((bucket, ""));
    let is_known =
        |option: &str| option.is_empty() || OPTIONS.iter().any(|known| option.starts_with(known));
    if place.contains('@') || options.contains('@') || !options.split('&').all(is_known) {
        return Err("the URL of a bucket must not contain keys, which would end up in logs, nor \
                    options other than endpoint and region. Keys come from the environment of \
                    the process that opens the bucket (AWS_ACCESS_KEY_ID, \
                    AWS_SECRET_ACCESS_KEY); for `tallymesh backup` that is the node"
            .to_owned());
    }
    Ok(())
}

/// The URL as a path, if it is one.
pub fn as_path(url: &str) -> Option<&Path> {
    let path = url.strip_prefix("file://").unwrap_or(url);
    (!path.contains("://")).then(|| Path::new(path))
}

/// Reads the encryption key from a file; `None` if no file is named.
///
/// # Errors
/// The file cannot be read, or the key could be guessed.
pub fn read_key(path: &str) -> Result<Option<String>, String> {
    if path.is_empty() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(Path::new(path))
        .map_err(|error| format!("{path} cannot be read: {error}"))?;
    let key = text.trim();
    if !(KEY_CHARS_MIN..=KEY_CHARS_MAX).contains(&key.len())
        || !key.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(format!(
            "{path} is not a key: it must have {KEY_CHARS_MIN} to {KEY_CHARS_MAX} characters \
             without spaces, for example from `openssl rand -hex 32`"
        ));
    }
    Ok(Some(key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_keys_are_refused_and_not_repeated() {
        for good in [
            "/backups",
            "file:///backups",
            "s3://bucket",
            "s3://bucket/a/b?endpoint=http://10.0.0.1:9000&region=eu-central-1",
        ] {
            assert_eq!(check_url(good), Ok(()), "{good}");
        }
        for bad in [
            "s3://AKIA:geheim@bucket/a",
            "s3://bucket?aws_secret_access_key=geheim",
            "s3://bucket?endpoint=http://AKIA:geheim@10.0.0.1",
            "gs://geheim",
            "",
        ] {
            assert!(check_url(bad).is_err_and(|why| !why.contains("geheim")), "{bad}");
        }
    }
}
