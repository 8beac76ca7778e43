//! Signed tokens for charts embedded in other products. The product's back end signs one token per
//! visitor. A token grants at most the permissions of its key, for at most a day. The cluster only
//! has the public key, so it cannot sign tokens itself.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use serde::Deserialize;
use serde_json::{Map, Value};
use tallymesh_cluster::meta::keys::KeyRecord;
use tallymesh_protocol::access::{Scope, Scopes};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::request::check_single_filters;
use tallymesh_protocol::time::DAY_MS;

/// The only accepted audience.
const AUDIENCE: &str = "tallymesh";
/// Tolerated clock difference, in milliseconds.
const EARLY_MS_MAX: i64 = 60_000;
/// Accepted claims. Others are refused, because a misspelt `filter` would otherwise give access to
/// everything.
const CLAIMS: [&str; 9] = ["exp", "filter", "metrics", "nbf", "iss", "sub", "aud", "iat", "jti"];
/// DER prefix of an Ed25519 public key (RFC 8410).
const ED25519_HEAD: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

#[derive(Deserialize)]
struct Claims {
    /// Expiry time, in seconds since 1970. `nbf` is the start of validity, in the same unit.
    exp: f64,
    #[serde(default)]
    nbf: f64,
    #[serde(default)]
    filter: Value,
    #[serde(default)]
    metrics: Vec<String>,
}

/// The filters of a token, which has either a list of them, or an object with the values that each
/// dimension must have. These are taken literally, so that `a|b` as a customer's id does not show
/// the customer `b`.
fn filters_of(claim: Value) -> Result<Vec<String>, Problem> {
    let Value::Object(dimensions) = claim else {
        let texts: Option<Vec<String>> = serde_json::from_value(claim).map_err(refused)?;
        return Ok(texts.unwrap_or_default());
    };
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    };
    let filter = |(name, values): (String, Value)| {
        let values = values.as_array().map_or(std::slice::from_ref(&values), Vec::as_slice);
        let texts: Vec<Option<String>> = values.iter().map(text).collect();
        // `!` would turn the filter into its opposite.
        if texts.is_empty() || texts.contains(&None) || name.starts_with('!') {
            return Err(refused(format!(
                "its filter `{name}` must be a dimension with a text, a number or a list of them"
            )));
        }
        Ok(Filter::any_of(name, texts).to_string())
    };
    dimensions.into_iter().map(filter).collect()
}

/// Parses a public key as `openssl pkey -pubout` writes it. Returns it in URL-safe Base64, as key
/// records store it.
pub fn public_key(pem: &str) -> Option<String> {
    let base64: String =
        pem.lines().map(str::trim).filter(|line| !line.starts_with("-----")).collect();
    let der = STANDARD.decode(base64).ok()?;
    let key = der.strip_prefix(&ED25519_HEAD).filter(|key| key.len() == 32)?;
    Some(URL_SAFE_NO_PAD.encode(key))
}

pub fn is_token(text: &str) -> bool {
    text.bytes().filter(|b| *b == b'.').count() == 2
}

fn refused(why: impl std::fmt::Display) -> Problem {
    Problem::new(ErrorCode::Unauthorized, format!("the signed token is invalid: {why}"))
}

/// Reads the id of the key that the token names.
///
/// # Errors
/// 401 saying what is wrong, as for [`record`].
pub fn key_id(token: &str) -> Result<String, Problem> {
    let header = decode_header(token).map_err(refused)?;
    header.kid.ok_or_else(|| {
        refused("its header names no key; `kid` is the key's id, as `tallymesh keys ls` shows it")
    })
}

/// Verifies a token, and returns what it allows.
pub fn record(key: &KeyRecord, token: &str, now_ms: i64) -> Result<KeyRecord, Problem> {
    let Some(public) = &key.public_key else {
        return Err(refused(
            "its key has no `public_key`: make one with `tallymesh keys create --public-key`",
        ));
    };
    let mut validation = Validation::new(Algorithm::EdDSA);
    // Expiry is checked below, by the cluster's clock.
    validation.validate_exp = false;
    validation.set_audience(&[AUDIENCE]);
    let claims: Map<String, Value> = DecodingKey::from_ed_components(public)
        .and_then(|public| decode(token, &public, &validation))
        .map_err(refused)?
        .claims;
    if let Some(odd) = claims.keys().find(|name| !CLAIMS.contains(&name.as_str())) {
        return Err(refused(format!("it has a claim `{odd}`; there are {}", CLAIMS.join(", "))));
    }
    // A back end that finds no permissions for a visitor must not grant all of them.
    let empty = [Value::Null, Value::Array(Vec::new()), Value::Object(Map::new())];
    let is_empty = |name: &&str| claims.get(*name).is_some_and(|claim| empty.contains(claim));
    if let Some(name) = ["filter", "metrics"].into_iter().find(is_empty) {
        return Err(refused(format!(
            "`{name}` is empty; leave it out to allow all that the key does"
        )));
    }
    let Claims { exp, nbf, filter, metrics } =
        serde_json::from_value(Value::Object(claims)).map_err(refused)?;
    let (expires_ms, begins_ms) = ((exp * 1_000.0) as i64, (nbf * 1_000.0) as i64);
    if now_ms >= expires_ms {
        return Err(refused("it has expired"));
    }
    if now_ms + EARLY_MS_MAX < begins_ms {
        return Err(refused("it is not valid yet"));
    }
    if expires_ms > now_ms + DAY_MS + EARLY_MS_MAX {
        return Err(refused("it is valid for more than a day: sign one for each visit"));
    }
    let (mut narrowing, filter) = (key.narrowing.clone(), filters_of(filter)?);
    if let Some(odd) = metrics
        .iter()
        .find(|name| !narrowing.metrics.is_empty() && !narrowing.metrics.contains(name))
    {
        return Err(refused(format!("its key may not ask for `{odd}`")));
    }
    if !metrics.is_empty() {
        narrowing.metrics = metrics;
    }
    // Other filters with a comma show too little at worst, and may come from a customer's name.
    let excluding = Vec::from_iter(filter.iter().filter(|text| text.starts_with('!')).cloned());
    check_single_filters(&excluding).map_err(|problem| refused(problem.detail))?;
    narrowing.filter.extend(filter);
    narrowing.check().map_err(|problem| refused(problem.detail))?;
    let expires_ms = Some(key.expires_ms.map_or(expires_ms, |ends_ms| ends_ms.min(expires_ms)));
    Ok(KeyRecord { scopes: Scopes::of(&[Scope::Query]), narrowing, expires_ms, ..key.clone() })
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{EncodingKey, Header, encode};
    use serde_json::json;
    use tallymesh_cluster::meta::keys::text::KeyDigest;
    use tallymesh_protocol::access::Narrowing;
    use tallymesh_protocol::tenant::Tenant;

    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    fn pair() -> rcgen::KeyPair {
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key pair")
    }

    fn signed(pair: &rcgen::KeyPair, claims: Value) -> String {
        encode(
            &Header::new(Algorithm::EdDSA),
            &claims,
            &EncodingKey::from_ed_der(&pair.serialize_der()),
        )
        .expect("signed")
    }

    fn key(pair: &rcgen::KeyPair) -> KeyRecord {
        KeyRecord {
            name: String::new(),
            tenant: Tenant::new("shop"),
            scopes: Scopes::of(&[Scope::Query, Scope::Ingest]),
            narrowing: Narrowing {
                metrics: vec!["buy".to_owned(), "view".to_owned()],
                filter: vec!["source:web".to_owned()],
                ..Narrowing::default()
            },
            digest: KeyDigest::of("x"),
            created_ms: 0,
            expires_ms: Some(NOW_MS + 3_000),
            replaced: None,
            public_key: Some(public_key(&pair.public_key_pem()).expect("a public key")),
        }
    }

    #[test]
    fn values_in_an_object_of_filters_are_taken_literally() {
        let pair = pair();
        let key = KeyRecord { narrowing: Narrowing::default(), ..key(&pair) };
        let filters = |filter: Value| {
            let token = signed(&pair, json!({"exp": NOW_MS / 1_000 + 2, "filter": filter}));
            let texts = record(&key, &token, NOW_MS).ok()?.narrowing.filter;
            texts.iter().map(|text| Filter::parse(text).ok()).collect::<Option<Vec<_>>>()
        };
        let any_of = |ids: &[&str]| {
            Some(vec![Filter::any_of("customer", ids.iter().map(|id| Some((*id).to_owned())))])
        };
        for id in ["7", "a|b", "", "a,plan:pro", "(?i)a", "\\", "\"\"", "*", "=a", "~.*"] {
            assert_eq!(filters(json!({"customer": id})), any_of(&[id]), "{id}");
        }
        assert_eq!(filters(json!({"customer": [7, "a"]})), any_of(&["7", "a"]));
        let no_customer = [json!(null), json!([]), json!([null]), json!({})];
        for filter in
            no_customer.iter().cloned().chain(no_customer.iter().map(|id| json!({"customer": id})))
        {
            assert_eq!(filters(filter.clone()), None, "{filter}");
        }
        assert_eq!(filters(json!({"!customer": "7"})), None);
    }

    #[test]
    fn a_token_has_at_most_the_rights_of_its_key() {
        let pair = pair();
        let key = key(&pair);
        let exp = NOW_MS / 1_000 + 2;
        let token = signed(
            &pair,
            json!({"exp": exp, "sub": "ada", "metrics": ["buy"], "filter": ["customer:7"]}),
        );
        assert!(is_token(&token) && !is_token("tm_q_x"));
        let may = record(&key, &token, NOW_MS).expect("good");
        assert_eq!(
            (may.scopes, may.expires_ms, may.tenant.as_str()),
            (Scopes::of(&[Scope::Query]), Some(exp * 1_000), "shop")
        );
        assert_eq!(
            (may.narrowing.metrics, may.narrowing.filter),
            (vec!["buy".to_owned()], vec!["source:web".to_owned(), "customer:7".to_owned()])
        );
        assert_eq!(
            record(&key, &signed(&pair, json!({"exp": exp + 60})), NOW_MS)
                .expect("good")
                .expires_ms,
            key.expires_ms,
            "no longer than its key"
        );
    }

    #[test]
    fn a_token_with_more_rights_than_its_key_is_refused() {
        let pair = pair();
        let key = key(&pair);
        let exp = NOW_MS / 1_000 + 2;
        for (claims, says) in [
            (json!({"filter": []}), "exp"),
            (json!({"exp": exp - 2}), "expired"),
            (json!({"exp": exp + 100_000}), "more than a day"),
            (json!({"exp": exp, "nbf": exp + 90}), "not valid yet"),
            (json!({"exp": exp, "filters": ["a:b"]}), "`filters`"),
            (json!({"exp": exp, "filter": "a:b"}), "sequence"),
            (json!({"exp": exp, "filter": ["a"]}), "`a`"),
            (json!({"exp": exp, "metrics": ["secret"]}), "`secret`"),
            (json!({"exp": exp, "metrics": []}), "`metrics` is empty"),
            (json!({"exp": exp, "filter": []}), "`filter` is empty"),
            (json!({"exp": exp, "filter": ["customer:7|__other__"]}), "beyond a budget"),
            (json!({"exp": exp, "aud": "other"}), "Audience"),
        ] {
            let refused =
                record(&key, &signed(&pair, claims.clone()), NOW_MS).expect_err("refused");
            assert!(
                refused.status == 401 && refused.detail.contains(says),
                "{claims}: {refused:?}"
            );
        }
        let token = signed(&self::pair(), json!({"exp": exp}));
        assert!(
            record(&key, &token, NOW_MS)
                .expect_err("another's signature")
                .detail
                .contains("Signature")
        );
        let hmac = encode(
            &Header::new(Algorithm::HS256),
            &json!({"exp": exp}),
            &EncodingKey::from_secret(pair.public_key_raw()).expect("a secret"),
        )
        .expect("signed");
        assert!(record(&key, &hmac, NOW_MS).is_err(), "the public key is no secret to sign with");
        assert!(
            record(&KeyRecord { public_key: None, ..key }, &token, NOW_MS)
                .expect_err("none")
                .detail
                .contains("--public-key")
        );
        assert_eq!(
            (
                public_key("x"),
                public_key(&rcgen::KeyPair::generate().expect("P-256").public_key_pem())
            ),
            (None, None)
        );
    }
}
