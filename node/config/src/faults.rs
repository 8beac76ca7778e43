//! Problems with settings: errors that prevent startup, and warnings.

use crate::ConfigError;
use crate::units::Period;

/// Something about the configuration that works, but that the operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning(pub String);

pub(crate) fn invalid<T>(key: &'static str, problem: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid { key, problem: problem.into() })
}

pub(crate) fn at_least(key: &'static str, value: u64, min: u64) -> Result<(), ConfigError> {
    if value < min { invalid(key, format!("is {value}; choose at least {min}")) } else { Ok(()) }
}

pub(crate) fn between(
    key: &'static str,
    value: Period,
    min: Period,
    max: Period,
) -> Result<(), ConfigError> {
    if value < min || value > max {
        invalid(key, format!("is {value}; choose {min} to {max}"))
    } else {
        Ok(())
    }
}
