//! Finds places by IP address in a database in MaxMind's format (mmdb): GeoLite2, GeoIP2, DB-IP or
//! IPinfo. Tallymesh includes none, because their licences do not allow it.
//!
//! The file is read into memory, so overwriting it does no harm, and read again when it changes. If
//! the new file cannot be used, the previous one stays in use.

use std::borrow::Cow;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maxminddb::PathElement::{Index, Key};
use maxminddb::{PathElement, Reader};
use parking_lot::RwLock;
use tallymesh_peer::FileFingerprint;
use tallymesh_protocol::event::visitor::Visitor;

/// Databases that are older than this cause a warning.
const AGE_MAX: Duration = Duration::from_secs(60 * 86_400);

/// Candidate paths to a value in the databases of different vendors, in order of preference.
type Paths = [&'static [PathElement<'static>]];

const COUNTRY: &Paths =
    &[&[Key("country"), Key("iso_code")], &[Key("country_code")], &[Key("country")]];
const REGION: &Paths = &[
    &[Key("subdivisions"), Index(0), Key("names"), Key("en")],
    &[Key("region")],
    &[Key("state1")],
];
const CITY: &Paths = &[&[Key("city"), Key("names"), Key("en")], &[Key("city")]];

type Database = Reader<Vec<u8>>;

pub struct GeoDatabase {
    path: PathBuf,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    database: Option<Arc<Database>>,
    /// Fingerprint of the file that was read last, whether or not it could be used.
    fingerprint: Option<FileFingerprint>,
    warning: Option<String>,
}

impl GeoDatabase {
    /// Opens a database. A missing or invalid file does not stop ingest; `/health` reports it until
    /// it is replaced.
    pub fn open(path: &Path) -> Self {
        let places = Self { path: path.to_owned(), state: RwLock::default() };
        places.reload();
        places
    }

    pub fn has_changed(&self) -> bool {
        FileFingerprint::of(&self.path) != self.state.read().fingerprint
    }

    pub fn reload(&self) {
        // Take the fingerprint before reading the file, so that a change during the read triggers
        // another read.
        let fingerprint = FileFingerprint::of(&self.path);
        let read = Database::open_readfile(&self.path);
        let mut state = self.state.write();
        state.fingerprint = fingerprint;
        match read {
            Ok(database) => {
                tracing::info!(
                    file = %self.path.display(),
                    kind = database.metadata().database_type,
                    "loaded the database of places (visitors.places)"
                );
                (state.database, state.warning) = (Some(Arc::new(database)), None);
            }
            Err(error) => {
                let then = if state.database.is_some() {
                    "the previous one stays in use"
                } else {
                    "events get no country until then"
                };
                let warning = format!(
                    "the database of places ({}, visitors.places) cannot be used, and {then}: \
                     {error}",
                    self.path.display()
                );
                tracing::error!(error = warning, "cannot use the database of places");
                state.warning = Some(warning);
            }
        }
    }

    /// Country, region and city of an address, as far as they are known.
    pub fn of(&self, address: IpAddr) -> Visitor {
        let Some(database) = self.state.read().database.clone() else { return Visitor::default() };
        // An error means that the database does not cover this kind of address, or is damaged
        // there.
        let Ok(found) = database.lookup(address.to_canonical()) else { return Visitor::default() };
        let text = |paths: &Paths| -> Option<Cow<'static, str>> {
            // A value of another type belongs to the format of another vendor.
            let text =
                paths.iter().find_map(|path| found.decode_path::<&str>(path).ok().flatten())?;
            (!text.is_empty()).then(|| Cow::Owned(text.to_owned()))
        };
        let is_code = |text: &Cow<'static, str>| {
            text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_uppercase())
        };
        Visitor {
            country_code: text(COUNTRY).filter(is_code),
            region: text(REGION),
            city: text(CITY),
            ..Visitor::default()
        }
    }

    /// Returns a warning about the database, if there is one. `now_ms` is in UTC milliseconds.
    pub fn warning(&self, now_ms: i64) -> Option<String> {
        let state = self.state.read();
        let is_old = || {
            let made_ms = i64::try_from(state.database.as_ref()?.metadata().build_epoch)
                .ok()?
                .saturating_mul(1_000);
            let age = u64::try_from(now_ms.saturating_sub(made_ms)).ok()?;
            (u128::from(age) > AGE_MAX.as_millis()).then(|| {
                let (days, file) = (age / 86_400_000, self.path.display());
                format!(
                    "the database of places ({file}, visitors.places) is {days} days old: more \
                     and more countries are wrong, because networks move"
                )
            })
        };
        state.warning.clone().or_else(is_old)
    }
}
