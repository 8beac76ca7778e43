//! The supported functions, by name. The parser has already checked their arguments.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::tree::{Function, OverTime};

/// Functions that operate on the values at a single point in time.
pub const FUNCTIONS: [(&str, Function); 41] = [
    ("abs", Function::Each(f64::abs)),
    ("acos", Function::Each(f64::acos)),
    ("acosh", Function::Each(f64::acosh)),
    ("asin", Function::Each(f64::asin)),
    ("asinh", Function::Each(f64::asinh)),
    ("atan", Function::Each(f64::atan)),
    ("atanh", Function::Each(f64::atanh)),
    ("ceil", Function::Each(f64::ceil)),
    ("clamp", Function::Clamp),
    ("clamp_max", Function::ClampMax),
    ("clamp_min", Function::ClampMin),
    ("cos", Function::Each(f64::cos)),
    ("cosh", Function::Each(f64::cosh)),
    ("day_of_month", Function::Each(day_of_month)),
    ("day_of_week", Function::Each(day_of_week)),
    ("day_of_year", Function::Each(day_of_year)),
    ("days_in_month", Function::Each(days_in_month)),
    ("deg", Function::Each(f64::to_degrees)),
    ("exp", Function::Each(f64::exp)),
    ("floor", Function::Each(f64::floor)),
    ("hour", Function::Each(hour)),
    ("ln", Function::Each(f64::ln)),
    ("log10", Function::Each(f64::log10)),
    ("log2", Function::Each(f64::log2)),
    ("minute", Function::Each(minute)),
    ("month", Function::Each(month)),
    ("rad", Function::Each(f64::to_radians)),
    ("round", Function::Round),
    ("scalar", Function::Scalar),
    ("sgn", Function::Each(sign)),
    ("sin", Function::Each(f64::sin)),
    ("sinh", Function::Each(f64::sinh)),
    ("sort", Function::Sort),
    ("sort_desc", Function::SortDescending),
    ("sqrt", Function::Each(f64::sqrt)),
    ("tan", Function::Each(f64::tan)),
    ("tanh", Function::Each(f64::tanh)),
    ("time", Function::Time),
    ("timestamp", Function::Timestamp { offset_ms: 0, window_ms: 1 }),
    ("vector", Function::Vector),
    ("year", Function::Each(year)),
];

/// Functions that use the evaluation time if they have no argument.
pub const DEFAULT_TO_NOW: [&str; 8] = [
    "day_of_month",
    "day_of_week",
    "day_of_year",
    "days_in_month",
    "hour",
    "minute",
    "month",
    "year",
];

/// Functions that operate on the samples in a time range.
pub const OVER_TIME: [(&str, OverTime); 19] = [
    ("avg_over_time", OverTime::Avg),
    ("changes", OverTime::Changes),
    ("count_over_time", OverTime::Count),
    ("delta", OverTime::Delta),
    ("deriv", OverTime::Slope),
    ("idelta", OverTime::LastDelta),
    ("increase", OverTime::Increase),
    ("irate", OverTime::LastRate),
    ("last_over_time", OverTime::Last),
    ("max_over_time", OverTime::Max),
    ("min_over_time", OverTime::Min),
    ("predict_linear", OverTime::Prediction),
    ("present_over_time", OverTime::Present),
    ("quantile_over_time", OverTime::Quantile),
    ("rate", OverTime::Rate),
    ("resets", OverTime::Resets),
    ("stddev_over_time", OverTime::StdDev),
    ("stdvar_over_time", OverTime::StdVar),
    ("sum_over_time", OverTime::Sum),
];

/// Functions about changes over time. Applied to a plain selector, they work on the value of each
/// window.
pub const CHANGE_FUNCTIONS: [&str; 6] =
    ["changes", "delta", "deriv", "idelta", "predict_linear", "resets"];

fn sign(v: f64) -> f64 {
    if v > 0.0 {
        1.0
    } else if v < 0.0 {
        -1.0
    } else {
        v
    }
}

/// Returns a part of the UTC time given in Unix seconds, or NaN if the time is invalid.
fn part(seconds: f64, of: impl Fn(DateTime) -> i16) -> f64 {
    let moment = seconds.is_finite().then(|| Timestamp::from_second(seconds as i64).ok()).flatten();
    moment.map_or(f64::NAN, |moment| {
        f64::from(of(moment.to_zoned_datetime(TimeZone::UTC).datetime()))
    })
}

fn year(seconds: f64) -> f64 {
    part(seconds, |at| at.year())
}

fn month(seconds: f64) -> f64 {
    part(seconds, |at| at.month().into())
}

fn day_of_month(seconds: f64) -> f64 {
    part(seconds, |at| at.day().into())
}

/// 0 is Sunday.
fn day_of_week(seconds: f64) -> f64 {
    part(seconds, |at| at.weekday().to_sunday_zero_offset().into())
}

fn day_of_year(seconds: f64) -> f64 {
    part(seconds, |at| at.day_of_year())
}

fn days_in_month(seconds: f64) -> f64 {
    part(seconds, |at| at.days_in_month().into())
}

fn hour(seconds: f64) -> f64 {
    part(seconds, |at| at.hour().into())
}

fn minute(seconds: f64) -> f64 {
    part(seconds, |at| at.minute().into())
}
