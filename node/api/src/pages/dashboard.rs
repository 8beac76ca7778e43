//! Serves the dashboard at `/` from static files that are embedded in the binary. It is a
//! single-page application, so the path of every page returns `index.html`.

use std::collections::HashMap;
use std::io::Write;
use std::sync::LazyLock;

use axum::Router;
use axum::http::header::{
    ACCEPT_ENCODING, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_ENCODING,
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY, VARY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use rust_embed::RustEmbed;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::AppState;
use crate::access::PAGES;
use crate::openapi::PageProblems;

/// Content security policy: only files of this node, and no inline scripts. So an event name with
/// markup in it stays text.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src \
                                 'self' data: blob:; font-src 'self'; connect-src 'self'; \
                                 base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The page that shows a shared dashboard to anybody with its link. It may be embedded in pages of
/// the configured origins.
const SHOWN: &str = "/show";

const INDEX: &str = "index.html";
/// Files here have a content hash in their names, except those that `index.html` refers to by a
/// fixed name.
const ASSETS: &str = "assets/";
const FIXED_NAMES: [&str; 2] = ["assets/icon.svg", "assets/theme.js"];

/// Browser clients for events, built from `sdk/typescript`. Pages of any site may load them.
const SDK: &str = "sdk/";
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Shown at `/` by a binary that was built without the dashboard.
const NOT_BUILT: &str = "<!doctype html><html lang=\"en\"><meta \
     charset=\"utf-8\"><title>Tallymesh</title><h1>Tallymesh is running</h1><p>This binary was \
     built without the dashboard. To include it, run <code>make build</code>, which needs \
     Node.js.</p><p>The API is available: <a href=\"/v1/query?metric=*\">/v1/query</a>, <a \
     href=\"/v1/metrics\">/v1/metrics</a>, <a href=\"/docs\">/docs</a>.</p></html>";

#[derive(RustEmbed)]
#[folder = "../../dashboard/dist"]
#[allow_missing = true]
struct Files;

struct File {
    media_type: &'static str,
    cache: &'static str,
    etag: HeaderValue,
    plain: Bytes,
    gzip: Option<Bytes>,
}

/// Compressed once, at the first request.
static FILES: LazyLock<HashMap<String, File>> = LazyLock::new(|| {
    let named = Files::iter()
        .filter_map(|name| Some((name.to_string(), File::new(&name, Files::get(&name)?))));
    named.collect()
});

impl File {
    fn new(name: &str, embedded: rust_embed::EmbeddedFile) -> Self {
        let cache = if name.starts_with(SDK) {
            // Sites need not revalidate on every page view, and a bug fix in the client still
            // reaches all of them within an hour.
            "public, max-age=3600, stale-while-revalidate=86400"
        } else if name.starts_with(ASSETS) && !FIXED_NAMES.contains(&name) {
            "public, max-age=31536000, immutable"
        } else {
            // The name stays the same when a new version of the node changes the content.
            "no-cache"
        };
        let hash = embedded.metadata.sha256_hash();
        let etag: String = hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
        let plain = Bytes::from(embedded.data.into_owned());
        Self {
            media_type: media_type(name),
            cache,
            etag: HeaderValue::from_str(&format!("\"{etag}\""))
                .unwrap_or(HeaderValue::from_static("\"\"")),
            gzip: compressed(&plain).filter(|gzip| gzip.len() < plain.len()),
            plain,
        }
    }
}

fn compressed(plain: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(plain.len() / 3), Compression::best());
    encoder.write_all(plain).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("json") => "application/json",
        Some("woff2") => "font/woff2",
        Some("png") => "image/png",
        _ => "application/octet-stream",
    }
}

pub fn router(origins: &[String]) -> OpenApiRouter<AppState> {
    OpenApiRouter::from(pages(origins)).routes(routes!(get_home))
}

/// Returns [`POLICY`], with `origins` allowed to embed the page in a frame.
fn framed_policy(origins: &[String]) -> HeaderValue {
    let is_plain = |origin: &&String| origin.contains("://") && !origin.contains([';', ',', ' ']);
    let named: Vec<&str> = origins.iter().filter(is_plain).map(String::as_str).collect();
    if named.is_empty() {
        return HeaderValue::from_static(POLICY);
    }
    let policy =
        POLICY.replace("frame-ancestors 'none'", &format!("frame-ancestors {}", named.join(" ")));
    HeaderValue::from_str(&policy).unwrap_or(HeaderValue::from_static(POLICY))
}

/// Open the dashboard
///
/// Serves the web application. Its pages are `/dashboards`, `/explore`, `/cluster`, `/audit`,
/// `/dead-letters`, `/schemas` and `/keys`.
#[utoipa::path(
    get, path = "/", operation_id = "get_dashboard", tag = "pages",
    responses(
        (
            status = 200,
            description = "The dashboard, in HTML.",
            body = String,
            content_type = "text/html"
        ),
        (status = 304, description = "Not changed since the version in `If-None-Match`."),
        PageProblems,
    ),
)]
async fn get_home(headers: HeaderMap) -> Response {
    index(&headers)
}

fn pages<S: Clone + Send + Sync + 'static>(origins: &[String]) -> Router<S> {
    let others = PAGES.into_iter().filter(|page| *page != SHOWN);
    let router = others.fold(Router::new(), |router, page| {
        router.route(page, get(|headers: HeaderMap| async move { index(&headers) }))
    });
    let policy = framed_policy(origins);
    let router = router.route(
        SHOWN,
        get(|headers: HeaderMap| async move {
            ([(CONTENT_SECURITY_POLICY, policy.clone())], index(&headers))
        }),
    );
    let router = router.route(
        "/assets/{*name}",
        get(
            |axum::extract::Path(name): axum::extract::Path<String>, headers: HeaderMap| async move { file(ASSETS, &name, &headers) }
        ),
    );
    router.route(
        "/sdk/{*name}",
        get(|axum::extract::Path(name): axum::extract::Path<String>, headers: HeaderMap| async move {
            (
                [(ACCESS_CONTROL_ALLOW_ORIGIN, "*"), (RESOURCE_POLICY, "cross-origin")],
                file(SDK, &name, &headers)
            )
        }),
    )
}

fn index(headers: &HeaderMap) -> Response {
    match FILES.get(INDEX) {
        Some(file) => serve(file, headers),
        None => (
            [
                (CONTENT_TYPE, "text/html; charset=utf-8"),
                (CONTENT_SECURITY_POLICY, POLICY),
                (CACHE_CONTROL, "no-cache"),
            ],
            NOT_BUILT,
        )
            .into_response(),
    }
}

fn file(folder: &str, name: &str, headers: &HeaderMap) -> Response {
    match FILES.get(&format!("{folder}{name}")) {
        Some(file) => serve(file, headers),
        // Do not fall back to `index.html`: browsers must not get a page in place of a missing
        // script.
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn serve(file: &File, headers: &HeaderMap) -> Response {
    let always = [
        (CONTENT_TYPE, HeaderValue::from_static(file.media_type)),
        (CACHE_CONTROL, HeaderValue::from_static(file.cache)),
        (ETAG, file.etag.clone()),
        (VARY, HeaderValue::from_static("accept-encoding")),
        (CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY)),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    ];
    if headers.get(IF_NONE_MATCH).is_some_and(|known| *known == file.etag) {
        return (StatusCode::NOT_MODIFIED, always).into_response();
    }
    let takes_gzip = headers
        .get(ACCEPT_ENCODING)
        .and_then(|v| v.to_str().ok())
        .is_some_and(|accepted| accepted.contains("gzip"));
    match &file.gzip {
        Some(gzip) if takes_gzip => {
            (always, [(CONTENT_ENCODING, "gzip")], gzip.clone()).into_response()
        }
        _ => (always, file.plain.clone()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Request;
    use tower::ServiceExt;

    use super::*;

    async fn get_page(path: &str, headers: &[(&str, &str)]) -> Response {
        let request = headers
            .iter()
            .fold(Request::get(path), |request, (name, value)| request.header(*name, *value));
        pages::<()>(&["https://wiki.example".to_owned(), "*".to_owned()])
            .route("/", get(get_home))
            .oneshot(request.body(Body::empty()).expect("a request"))
            .await
            .expect("infallible")
    }

    #[tokio::test]
    async fn every_page_is_answered_under_the_strict_policy_also_without_a_dashboard() {
        for page in PAGES.into_iter().chain(["/"]) {
            let response = get_page(page, &[]).await;
            assert_eq!(response.status(), StatusCode::OK, "{page}");
            let policy =
                response.headers()[CONTENT_SECURITY_POLICY].to_str().expect("ASCII").to_owned();
            assert!(
                policy.starts_with("default-src 'none'") && !policy.contains("unsafe"),
                "{policy}"
            );
            let body =
                axum::body::to_bytes(response.into_body(), 1 << 20).await.expect("a small body");
            let text = String::from_utf8(body.to_vec()).expect("UTF-8");
            assert!(
                !text.contains("<script>") && !text.contains(" style="),
                "nothing inline: {text}"
            );
            assert_eq!(text.contains("built without"), Files::get(INDEX).is_none());
        }
    }

    #[tokio::test]
    async fn only_what_is_shown_to_others_stands_in_their_pages() {
        for (page, ancestors) in
            [("/", "'none'"), ("/dashboards/a", "'none'"), (SHOWN, "https://wiki.example")]
        {
            let response = get_page(page, &[]).await;
            let policies: Vec<_> =
                response.headers().get_all(CONTENT_SECURITY_POLICY).iter().collect();
            assert!(
                policies.len() == 1
                    && policies[0]
                        .to_str()
                        .expect("ASCII")
                        .ends_with(&format!("frame-ancestors {ancestors}")),
                "{policies:?}"
            );
        }
        assert_eq!(framed_policy(&["*".to_owned(), "https://a; script-src *".to_owned()]), POLICY);
    }

    #[tokio::test]
    async fn a_file_that_is_not_there_is_not_a_page() {
        assert_eq!(get_page("/assets/none.js", &[]).await.status(), StatusCode::NOT_FOUND);
        assert_eq!(get_page("/assets/../index.html", &[]).await.status(), StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn pages_of_any_site_may_load_the_client_and_keep_it_for_a_while() {
        let response = get_page("/sdk/tallymesh.js", &[("origin", "https://shop.example")]).await;
        assert_eq!(response.status() == StatusCode::OK, Files::get("sdk/tallymesh.js").is_some());
        assert_eq!(response.headers()[ACCESS_CONTROL_ALLOW_ORIGIN], "*");
        if response.status() == StatusCode::OK {
            assert_eq!(response.headers()[CONTENT_TYPE], "text/javascript; charset=utf-8");
            assert!(
                response.headers()[CACHE_CONTROL]
                    .to_str()
                    .expect("ASCII")
                    .starts_with("public, max-age=3600")
            );
        }
    }

    #[test]
    fn a_file_is_served_compressed_or_not_and_not_again_when_known() {
        let text = b"some text, some text, some text, some text, some text, some text".to_vec();
        let embedded = rust_embed::EmbeddedFile {
            data: text.clone().into(),
            metadata: rust_embed::Metadata::__rust_embed_new([7; 32], None, None),
        };
        let file = File::new("assets/app-abc.js", embedded);
        let headers = |pairs: &[(axum::http::HeaderName, &str)]| -> HeaderMap {
            pairs
                .iter()
                .map(|(name, value)| (name.clone(), HeaderValue::from_str(value).expect("a value")))
                .collect()
        };
        let gzip = serve(&file, &headers(&[(ACCEPT_ENCODING, "br, gzip")]));
        assert_eq!(gzip.headers()[CONTENT_ENCODING], "gzip");
        assert!(gzip.headers()[CACHE_CONTROL].to_str().expect("ASCII").contains("immutable"));
        assert!(!serve(&file, &headers(&[])).headers().contains_key(CONTENT_ENCODING));
        let etag = gzip.headers()[ETAG].to_str().expect("ASCII").to_owned();
        assert_eq!(
            serve(&file, &headers(&[(IF_NONE_MATCH, &etag)])).status(),
            StatusCode::NOT_MODIFIED
        );
    }
}
