//! The JSON format of Prometheus' answers and errors.

use std::collections::BTreeMap;

use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::ser::SerializeSeq;
use serde::{Serialize, Serializer};
use tallymesh_promql::evaluate::Series;
use tallymesh_promql::{Failure, Notes};
use utoipa::ToSchema;

use super::encoding::json;
use super::request::Form;
use crate::promql::offload;

/// A failure as a response. Handlers return it; everything that converts to a [`Failure`] converts
/// to it, too.
pub struct Refusal(Failure);

impl<T: Into<Failure>> From<T> for Refusal {
    fn from(why: T) -> Self {
        Self(why.into())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Failure { status, kind, detail, retry_after_ms } = self.0;
        let body = ErrorBody { status: ErrorStatus::Error, error_type: kind, error: detail };
        let mut response = json(
            StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            &body,
            false,
        );
        if let Some(ms) = retry_after_ms {
            response
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from(ms.div_ceil(1_000).max(1)));
        }
        response
    }
}

/// Always `error`.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ErrorStatus {
    Error,
}

/// An error in Prometheus format.
#[derive(Serialize, ToSchema)]
#[schema(as = PrometheusError)]
pub(crate) struct ErrorBody {
    /// Always `error`.
    status: ErrorStatus,
    /// Type of error, such as `bad_data`, `execution` or `timeout`.
    #[serde(rename = "errorType")]
    #[schema(example = "bad_data")]
    error_type: &'static str,
    /// What is wrong.
    error: String,
}

/// Always `success`.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum SuccessStatus {
    Success,
}

/// A successful response in Prometheus format.
#[derive(Serialize, ToSchema)]
pub(super) struct Success<T> {
    /// Always `success`.
    status: SuccessStatus,
    /// The result.
    data: T,
    /// Possible problems with the result. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
    /// Notes about the result. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    infos: Vec<String>,
}

/// Serialises an answer on a background thread, because it may be large.
///
/// # Errors
/// Only in case of a bug.
pub(super) async fn success(
    form: &Form,
    data: impl Serialize + Send + 'static,
    mut notes: Notes,
) -> Result<Response, Refusal> {
    notes.warnings.dedup();
    notes.infos.dedup();
    let body = Success {
        status: SuccessStatus::Success,
        data,
        warnings: notes.warnings,
        infos: notes.infos,
    };
    let takes_gzip = form.takes_gzip;
    Ok(offload(move || json(StatusCode::OK, &body, takes_gzip)).await?)
}

/// Type of a PromQL result.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ResultType {
    Matrix,
    Vector,
    Scalar,
    String,
}

/// The result of a PromQL expression.
#[derive(Serialize, ToSchema)]
#[schema(as = PrometheusResult)]
pub(super) struct QueryData {
    /// Type of the result.
    #[serde(rename = "resultType")]
    result_type: ResultType,
    /// The shape depends on `resultType`. `matrix`: series with `values`. `vector`: series with a
    /// `value`. `scalar` and `string`: a single `[time, value]`.
    #[schema(value_type = Vec<serde_json::Value>)]
    result: Shape,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Shape {
    Matrix(Vec<MatrixSeries>),
    Vector(Vec<VectorSeries>),
    Sample(Sample<Number>),
    Text(Sample<String>),
}

#[derive(Serialize)]
struct MatrixSeries {
    metric: BTreeMap<String, String>,
    values: Vec<Sample<Number>>,
}

#[derive(Serialize)]
struct VectorSeries {
    metric: BTreeMap<String, String>,
    value: Sample<Number>,
}

impl QueryData {
    /// The answer to a range query. Steps without a value are left out.
    pub fn matrix(series: Vec<Series>, times_ms: &[i64]) -> Self {
        let one = |series: Series| {
            let samples = times_ms
                .iter()
                .zip(series.values)
                .filter_map(|(t, v)| Some(Sample(*t, Number(v?))));
            MatrixSeries { metric: series.labels, values: samples.collect() }
        };
        let rows = series.into_iter().map(one).filter(|s| !s.values.is_empty()).collect();
        Self { result_type: ResultType::Matrix, result: Shape::Matrix(rows) }
    }

    /// The values at one moment.
    pub fn vector(series: Vec<Series>, time_ms: i64) -> Self {
        let one = |series: Series| {
            let value = series.values.first().copied().flatten()?;
            Some(VectorSeries { metric: series.labels, value: Sample(time_ms, Number(value)) })
        };
        Self {
            result_type: ResultType::Vector,
            result: Shape::Vector(series.into_iter().filter_map(one).collect()),
        }
    }

    pub fn scalar(value: f64, time_ms: i64) -> Self {
        Self {
            result_type: ResultType::Scalar,
            result: Shape::Sample(Sample(time_ms, Number(value))),
        }
    }

    pub fn text(text: String, time_ms: i64) -> Self {
        Self { result_type: ResultType::String, result: Shape::Text(Sample(time_ms, text)) }
    }
}

/// A time in seconds and a value: `[1767268800, "12.5"]`
struct Sample<T>(i64, T);

impl<T: Serialize> Serialize for Sample<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut pair = serializer.serialize_seq(Some(2))?;
        if self.0 % 1_000 == 0 {
            pair.serialize_element(&(self.0 / 1_000))?;
        } else {
            pair.serialize_element(&(self.0 as f64 / 1e3))?;
        }
        pair.serialize_element(&self.1)?;
        pair.end()
    }
}

/// A number as Prometheus writes it: as text, because JSON has no NaN and infinity.
struct Number(f64);

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            v if v.is_nan() => serializer.serialize_str("NaN"),
            v if v.is_infinite() => serializer.serialize_str(if v > 0.0 { "+Inf" } else { "-Inf" }),
            v if v != 0.0 && !(1e-6..1e21).contains(&v.abs()) => {
                let text = format!("{v:e}");
                let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
                let (sign, exponent) =
                    exponent.strip_prefix('-').map_or(('+', exponent), |exponent| ('-', exponent));
                serializer.collect_str(&format_args!("{digits}e{sign}{exponent:0>2}"))
            }
            v => serializer.collect_str(&v),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_written_as_prometheus_does() {
        let written = |t, v| serde_json::to_string(&Sample(t, Number(v))).expect("JSON");
        assert_eq!(written(1_767_268_800_000, 12.0), r#"[1767268800,"12"]"#);
        assert_eq!(written(1_767_268_800_250, 0.1), r#"[1767268800.25,"0.1"]"#);
        assert_eq!(written(-1_000, f64::NAN), r#"[-1,"NaN"]"#);
        assert_eq!(written(0, f64::NEG_INFINITY), r#"[0,"-Inf"]"#);
        assert_eq!(written(0, f64::INFINITY), r#"[0,"+Inf"]"#);
        for (value, text) in [
            (0.0, "0"),
            (1e-6, "0.000001"),
            (2.5e-7, "2.5e-07"),
            (-1e-100, "-1e-100"),
            (1e20, "100000000000000000000"),
            (1e21, "1e+21"),
            (-1.5e300, "-1.5e+300"),
        ] {
            assert_eq!(written(0, value), format!(r#"[0,"{text}"]"#));
        }
    }
}
