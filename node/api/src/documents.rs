//! Documents that people edit together: dashboards, and annotations on charts. They have versions,
//! so that nobody overwrites changes that they have not seen.

mod annotations;
mod dashboards;

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::IF_MATCH;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::documents::{CONFLICT, Document, DocumentChange, Written};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::rfc3339;
use utoipa_axum::router::OpenApiRouter;

use super::{App, AppState};
use crate::caller::Caller;

/// Maximum length of a document's name, in bytes.
const NAME_BYTES_MAX: usize = 80;

pub(super) fn router() -> OpenApiRouter<AppState> {
    dashboards::router().merge(annotations::router())
}

/// Checks that the caller may save documents. Any caller that may query is allowed to, because
/// earlier versions are kept. Keys for web pages and for signed tokens are not allowed to, because
/// anybody can copy them.
///
/// # Errors
/// 403 for such a key.
pub(crate) fn may_write(caller: &Caller) -> Result<(), Problem> {
    if caller.is_public() {
        return Err(Problem::new(
            ErrorCode::Forbidden,
            "this key is for web pages, where it is public, so it cannot change anything",
        ));
    }
    Ok(())
}

/// Checks the name of a document.
///
/// # Errors
/// 422 for a name that cannot be used in a URL and as a file name.
pub(crate) fn check_name(name: &str) -> Result<(), Problem> {
    let is_good = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    if name.is_empty()
        || name.len() > NAME_BYTES_MAX
        || name.starts_with('.')
        || !name.bytes().all(is_good)
    {
        let detail = format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`: it is part of \
             the URL"
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail)
            .field("name")
            .limit(NAME_BYTES_MAX as u64));
    }
    Ok(())
}

pub(crate) fn find(app: &App, caller: &Caller, kind: &str, name: &str) -> Option<Arc<Document>> {
    app.router.agreed().state().documents.get(caller.tenant.as_str(), kind, name).cloned()
}

/// The version that a change replaces, from `If-Match`. Without the header it is 0: the document
/// must not exist yet.
///
/// # Errors
/// 422 if the header is not a version.
pub(crate) fn expected(headers: &HeaderMap, newest: u64) -> Result<u64, Problem> {
    let Some(value) = headers.get(IF_MATCH) else { return Ok(0) };
    let text = value.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(newest);
    }
    let version = text.strip_prefix("W/").unwrap_or(text).trim_matches('"').parse();
    let detail =
        "`If-Match` is the version that you have seen, as in its `ETag`, or `*` for any version";
    version.map_err(|_| Problem::new(ErrorCode::BadParameter, detail).field("If-Match"))
}

/// The version that a deletion removes: that in `If-Match`, or else the newest.
///
/// # Errors
/// 422 if the header is not a version.
pub(crate) fn to_delete(headers: &HeaderMap, document: &Document) -> Result<u64, Problem> {
    let newest = document.newest.version;
    if headers.contains_key(IF_MATCH) { expected(headers, newest) } else { Ok(newest) }
}

/// Saves a document in place of version `from`, where 0 means that there is none yet. Without a
/// body, the document is deleted.
///
/// # Errors
/// 412 if somebody else has changed it in the meantime; 422 if there are too many documents.
pub(crate) async fn change(
    app: &App,
    caller: &Caller,
    (kind, name): (&str, &str),
    from: u64,
    body: Option<Arc<str>>,
) -> Result<(), Problem> {
    let (author, tenant) = (caller.author(), caller.tenant.clone());
    let has_room = |body: &str| app.router.agreed().state().documents.has_room_for(&tenant, body);
    if !body.as_deref().is_none_or(has_room) {
        let detail = format!(
            "the documents of the tenant `{tenant}` have reached their share of the cluster's room: remove some"
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail));
    }
    let (by, at_ms) = (author.key.clone(), app.now_ms());
    let change = DocumentChange {
        tenant,
        kind: kind.to_owned(),
        name: name.to_owned(),
        from,
        body,
        by,
        at_ms,
    };
    app.router.change(&author, MetaCommand::Document(change)).await.map_err(|why| {
        let code =
            if why.contains(CONFLICT) { ErrorCode::Conflict } else { ErrorCode::BadParameter };
        Problem::new(code, why)
    })?;
    let version = |document: &Arc<Document>| document.newest.version;
    app.router
        .has_heard(|state| {
            state.documents.get(caller.tenant.as_str(), kind, name).map_or(0, version) != from
        })
        .await;
    Ok(())
}

/// When a version was saved, and the name or id of the key that saved it.
pub(crate) fn signed(app: &App, written: &Written) -> (String, Option<String>) {
    let agreed = app.router.agreed();
    let name = |id: &String| {
        let known = agreed.state().keys.get(id).map(|key| key.name.clone());
        known.filter(|name| !name.is_empty()).unwrap_or_else(|| id.clone())
    };
    (rfc3339(written.at_ms), written.by.as_ref().map(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_comes_back_as_it_was_given() {
        let expects = |text: Option<&str>| {
            let mut headers = HeaderMap::new();
            headers.extend(text.map(|text| (IF_MATCH, text.parse().expect("a value"))));
            expected(&headers, 7).map_err(|problem| problem.field.unwrap_or_default())
        };
        assert_eq!(
            [None, Some("\"3\""), Some("W/\"3\""), Some("3"), Some("*")].map(expects),
            [Ok(0), Ok(3), Ok(3), Ok(3), Ok(7)]
        );
        assert_eq!(expects(Some("yesterday")), Err("If-Match".to_owned()));
    }

    #[test]
    fn names_are_parts_of_addresses() {
        assert!(["shop", "Q3-2026", "a.b_c"].into_iter().all(|name| check_name(name).is_ok()));
        assert!(
            ["", "..", ".a", "a b", "a/b", "ü", &"x".repeat(NAME_BYTES_MAX + 1)]
                .into_iter()
                .all(|name| check_name(name).is_err())
        );
    }
}
