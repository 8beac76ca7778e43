//! `/v1/annotations`: notes that every chart shows, such as "release 4.2".

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_cluster::meta::documents::{ANNOTATIONS, ANNOTATIONS_MAX};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::request::{Zone, moment};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{change, check_name, find, may_write, signed};
use crate::caller::Caller;
use crate::openapi::{AnnotationParameters, LookupProblems, ReplaceProblems};
use crate::request::{check_names, once, query_pairs};
use crate::{App, AppState, HttpProblem, json_body};

/// Maximum length of a note, in characters. Charts only show its beginning.
const TEXT_CHARS_MAX: usize = 300;
const LINK_BYTES_MAX: usize = 1_000;
/// How often a note is saved again after another request has changed it. The jobs of one
/// deployment may all send the same id at once.
const RETRIES_MAX: usize = 16;

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list, add)).routes(routes!(remove))
}

/// The stored form of an annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredAnnotation {
    text: String,
    at_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    link: Option<String>,
}

/// An annotation shown on charts.
#[derive(Serialize, ToSchema)]
struct Annotation {
    /// Id of the annotation.
    id: String,
    /// Text of the annotation.
    text: String,
    /// The time that the annotation refers to.
    #[schema(format = DateTime)]
    at: String,
    /// End time, if the annotation covers a time range. Null otherwise.
    #[schema(required, format = DateTime)]
    until: Option<String>,
    /// URL with more information. Null if there is none.
    #[schema(required)]
    link: Option<String>,
    /// Name of the key that saved it. Null if no key was required.
    #[schema(required)]
    by: Option<String>,
}

/// A list of annotations.
#[derive(Serialize, ToSchema)]
struct Annotations {
    /// The annotations, in chronological order.
    data: Vec<Annotation>,
}

/// The annotation to add.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AnnotationRequest {
    /// The text: one line of at most 300 characters.
    #[schema(example = "release 4.2")]
    text: String,
    /// The time that the annotation refers to, as RFC 3339 or epoch milliseconds. Defaults to now.
    #[schema(value_type = String, required = false, example = "2026-01-01T12:00:00Z")]
    #[serde(default)]
    at: Option<Value>,
    /// End time, if the annotation covers a time range.
    #[schema(value_type = String, required = false)]
    #[serde(default)]
    until: Option<Value>,
    /// URL with more information.
    #[schema(nullable = false, example = "https://example.com/releases/4.2")]
    link: Option<String>,
    /// An id of your choice. An annotation replaces any existing one with the same id, so scripts
    /// are safe to rerun.
    #[schema(nullable = false, example = "release-4.2")]
    id: Option<String>,
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

fn moment_of(field: &str, value: &Value) -> Result<i64, Problem> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    moment(field, &text, &Zone::utc())
}

impl AnnotationRequest {
    fn checked(self, now_ms: i64) -> Result<(Option<String>, StoredAnnotation), Problem> {
        let text = self.text.trim().to_owned();
        if text.is_empty()
            || text.chars().count() > TEXT_CHARS_MAX
            || text.chars().any(char::is_control)
        {
            let detail = format!(
                "a note is one line of 1 to {TEXT_CHARS_MAX} characters; `link` may lead to more"
            );
            return Err(bad("text", detail).limit(TEXT_CHARS_MAX as u64));
        }
        let at_ms = self.at.as_ref().map_or(Ok(now_ms), |at| moment_of("at", at))?;
        let until_ms = self.until.as_ref().map(|until| moment_of("until", until)).transpose()?;
        if until_ms.is_some_and(|until_ms| until_ms < at_ms) {
            return Err(bad("until", "`until` must be after `at`"));
        }
        // Pages show the URL as a link, so it must not be able to run a script.
        let is_link = |link: &str| {
            link.len() <= LINK_BYTES_MAX
                && (link.starts_with("https://") || link.starts_with("http://"))
        };
        if let Some(odd) = self.link.as_ref().filter(|link| !is_link(link)) {
            let shown: String = odd.chars().take(100).collect();
            return Err(bad(
                "link",
                format!(
                    "`{shown}` is not a valid link: it must begin with https:// and have at most \
                     {LINK_BYTES_MAX} bytes"
                ),
            ));
        }
        if let Some(id) = &self.id {
            check_name(id).map_err(|problem| problem.field("id"))?;
        }
        Ok((self.id, StoredAnnotation { text, at_ms, until_ms, link: self.link }))
    }
}

/// All annotations, in order of time.
fn all(app: &App, caller: &Caller) -> Vec<(StoredAnnotation, Annotation)> {
    let agreed = app.router.agreed();
    let read =
        |(id, document): (&str, &std::sync::Arc<tallymesh_cluster::meta::documents::Document>)| {
            let kept: StoredAnnotation = serde_json::from_str(&document.newest.body).ok()?;
            let (_, by) = signed(app, &document.newest);
            let shown = Annotation {
                id: id.to_owned(),
                text: kept.text.clone(),
                at: rfc3339(kept.at_ms),
                until: kept.until_ms.map(rfc3339),
                link: kept.link.clone(),
                by,
            };
            Some((kept, shown))
        };
    let mut all: Vec<_> =
        agreed.state().documents.of(caller.tenant.as_str(), ANNOTATIONS).filter_map(read).collect();
    all.sort_by(|(a, x), (b, y)| (a.at_ms, &x.id).cmp(&(b.at_ms, &y.id)));
    all
}

/// List annotations
#[utoipa::path(
    get,
    path = "/v1/annotations",
    operation_id = "list_annotations",
    tag = "dashboards",
    params(AnnotationParameters),
    responses(
        (status = 200, description = "The annotations in the time range.", body = Annotations),
        LookupProblems
    ))]
async fn list(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Json<Annotations>, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["from", "to"])?;
    let limit = |name: &str, otherwise: i64| match once(&pairs, name)? {
        Some(text) => moment(name, text, &Zone::utc()),
        None => Ok(otherwise),
    };
    let (from_ms, to_ms) = (limit("from", i64::MIN)?, limit("to", i64::MAX)?);
    let is_then = |kept: &StoredAnnotation| {
        kept.at_ms < to_ms && kept.until_ms.unwrap_or(kept.at_ms) >= from_ms
    };
    Ok(Json(Annotations {
        data: all(&app, &caller)
            .into_iter()
            .filter(|(kept, _)| is_then(kept))
            .map(|(_, shown)| shown)
            .collect(),
    }))
}

/// Add an annotation
///
/// Adds an annotation to every chart, for example from a deployment script. The newest 5,000
/// annotations are kept.
#[utoipa::path(
    post,
    path = "/v1/annotations",
    operation_id = "add_annotation",
    tag = "dashboards",
    request_body = AnnotationRequest,
    responses((status = 200, description = "The annotation.", body = Annotation), ReplaceProblems))]
async fn add(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Annotation>, HttpProblem> {
    may_write(&caller)?;
    app.router.prepare_change().await?;
    let request: AnnotationRequest = json_body(body).await?;
    let (id, kept) = request.checked(app.now_ms())?;
    let id = id.unwrap_or_else(|| format!("{:016x}", app.ids.next() as u64));
    let text = serde_json::to_string(&kept)
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
    let mut saved = save(&app, &caller, &id, &text).await;
    for _ in 0..RETRIES_MAX {
        if !saved.as_ref().is_err_and(|problem| problem.code == ErrorCode::Conflict) {
            break;
        }
        app.router.prepare_change().await?;
        saved = save(&app, &caller, &id, &text).await;
    }
    saved?;
    let made = all(&app, &caller).into_iter().find(|(_, shown)| shown.id == id);
    Ok(Json(made.ok_or_else(|| gone(&id))?.1))
}

/// Saves a note in place of the version that this node knows, and makes room for a new one.
async fn save(app: &App, caller: &Caller, id: &str, text: &str) -> Result<(), Problem> {
    let before = find(app, caller, ANNOTATIONS, id);
    let known = all(app, caller);
    if before.is_none()
        && known.len() >= ANNOTATIONS_MAX
        && let Some((_, oldest)) = known.first()
        && let Some(document) = find(app, caller, ANNOTATIONS, &oldest.id)
    {
        change(app, caller, (ANNOTATIONS, &oldest.id), document.newest.version, None).await?;
    }
    let version = before.as_ref().map_or(0, |document| document.newest.version);
    if before.is_none_or(|document| *document.newest.body != *text) {
        change(app, caller, (ANNOTATIONS, id), version, Some(text.into())).await?;
    }
    Ok(())
}

fn gone(id: &str) -> Problem {
    let shown: String = id.chars().take(200).collect();
    Problem::new(
        ErrorCode::NotFound,
        format!("there is no note `{shown}`: see `GET /v1/annotations`"),
    )
    .field("id")
}

/// Delete an annotation
#[utoipa::path(
    delete, path = "/v1/annotations/{id}", operation_id = "remove_annotation", tag = "dashboards",
    params(("id" = String, Path, description = "Id of the annotation.")),
    responses(
        (status = 200, description = "The deleted annotation.", body = Annotation), ReplaceProblems
    ))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Annotation>, HttpProblem> {
    may_write(&caller)?;
    app.router.prepare_change().await?;
    let known = all(&app, &caller).into_iter().find(|(_, shown)| shown.id == id);
    let (document, (_, shown)) =
        find(&app, &caller, ANNOTATIONS, &id).zip(known).ok_or_else(|| gone(&id))?;
    change(&app, &caller, (ANNOTATIONS, &id), document.newest.version, None).await?;
    Ok(Json(shown))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn checked(request: Value) -> Result<(Option<String>, StoredAnnotation), String> {
        let request: AnnotationRequest = serde_json::from_value(request).expect("a request");
        request.checked(1_767_268_800_000).map_err(|problem| problem.field.unwrap_or_default())
    }

    #[test]
    fn a_note_is_of_now_unless_it_says_otherwise() {
        let (_, kept) = checked(json!({"text": " release 4.2 "})).expect("good");
        assert_eq!(
            kept,
            StoredAnnotation {
                text: "release 4.2".to_owned(),
                at_ms: 1_767_268_800_000,
                until_ms: None,
                link: None
            }
        );
        let (id, kept) = checked(
            json!({"text": "a", "at": 1_767_268_800, "until": "2026-01-01T13:00:00Z", "id": "r-1"}),
        )
        .expect("good");
        assert_eq!(
            (id.as_deref(), kept.at_ms, kept.until_ms),
            (Some("r-1"), 1_767_268_800_000, Some(1_767_272_400_000))
        );
    }

    #[test]
    fn what_cannot_be_shown_is_refused_by_its_name() {
        for (request, field) in [
            (json!({"text": "  "}), "text"),
            (json!({"text": "two\nlines"}), "text"),
            (json!({"text": "a", "at": "noon"}), "at"),
            (json!({"text": "a", "until": "2025-01-01"}), "until"),
            (json!({"text": "a", "link": "javascript:alert(1)"}), "link"),
            (json!({"text": "a", "id": "a/b"}), "id"),
        ] {
            assert_eq!(checked(request.clone()), Err(field.to_owned()), "{request}");
        }
    }
}
