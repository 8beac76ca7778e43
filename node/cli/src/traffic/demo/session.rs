//! Generates one session as a pure function of its seed, so that it can span several minutes and be
//! generated again.

use super::catalogue::{
    ACCOUNTS_PER_SHARE, APP_PAGES, BUTTONS, COUNTRIES, DEVICES, ERRORS, FEATURES, MAIL_DOMAINS,
    MAILS_LOST_AT, OUTAGE, PLANS, PUBLIC_PAGES, REFERRERS, SEARCHES, SOURCES,
};
use super::random::Random;
use super::sample::{Properties, SampleEvent};

/// Sessions are shorter than this many minutes. So generating a minute requires looking at only
/// this many earlier minutes.
pub const SESSION_MINUTES_MAX: i64 = 30;
const SESSION_MS_MAX: i64 = SESSION_MINUTES_MAX * 60_000;
const STEPS_MAX: u16 = 60;
/// Share of sessions without an account.
const VISITOR_SHARE: f64 = 0.49;
/// Share of the web in [`SOURCES`]. Only web sessions can be without an account.
const WEB_SHARE: f64 = 0.68;
/// An error rate above this value means that there is an outage.
const USUAL_ERRORS_MAX: f64 = 0.01;
/// Share of the sign-ups that are completed.
const CONVERSION: f64 = 0.38;
/// Ids of new accounts begin here, so that they differ from those of returning users.
const NEW_ACCOUNTS_FROM: u64 = 1_000_000;
/// Ids reserved for the accounts of one country.
const ACCOUNTS_PER_COUNTRY_MAX: f64 = 20_000.0;
const _: () =
    assert!(COUNTRIES.len() as u64 * ACCOUNTS_PER_COUNTRY_MAX as u64 <= NEW_ACCOUNTS_FROM);

/// The parameters of a session that depend on the minute in which it begins.
#[derive(Clone, Copy, Debug)]
pub struct Opening {
    pub start_ms: i64,
    pub country: usize,
    /// Probability that an event is followed by an error.
    pub error_rate: f64,
    /// From this time on, mails to [`MAILS_LOST_AT`] are lost.
    pub mails_lost_from_ms: i64,
}

/// Generates the events of one session in order of time, all within [`SESSION_MINUTES_MAX`] of its
/// start.
pub fn visit(mut random: Random, opening: Opening, out: &mut impl FnMut(SampleEvent)) {
    let session = random.wide_bits();
    let source = random.weighted(&SOURCES).unwrap_or("web");
    let visitor = source == "web" && random.chance(VISITOR_SHARE / WEB_SHARE);
    let account = (!visitor).then(|| Account::returning(&mut random, opening.country));
    let device = match (source, &account) {
        ("api", _) => "desktop",
        ("mobile", _) => {
            if random.chance(0.9) {
                "mobile"
            } else {
                "tablet"
            }
        }
        (_, Some(account)) if random.chance(0.85) => account.device,
        _ => random.weighted(&DEVICES).unwrap_or("desktop"),
    };
    let mut walk = Walk::new((session, source, device), opening, random, out);
    walk.template.user = account.as_ref().map(|a| a.user);
    match (source, account) {
        ("api", Some(account)) => walk.script(&account),
        (_, Some(account)) => walk.member(&account),
        (_, None) => walk.visitor(),
    }
}

/// Like `visit`, for a visitor who comes only to sign up.
pub fn newcomer(mut random: Random, opening: Opening, out: &mut impl FnMut(SampleEvent)) {
    let (session, device) = (random.wide_bits(), random.weighted(&DEVICES).unwrap_or("desktop"));
    let mut walk = Walk::new((session, "web", device), opening, random, out);
    let started_ms = walk.start();
    walk.sign_up();
    walk.end(started_ms, 0.5);
}

struct Account {
    user: u64,
    plan: &'static str,
    price: f64,
    device: &'static str,
}

impl Account {
    /// Picks an account. Some return far more often than others, and each belongs to one country.
    fn returning(random: &mut Random, country: usize) -> Self {
        let accounts = (ACCOUNTS_PER_SHARE * COUNTRIES[country].1).min(ACCOUNTS_PER_COUNTRY_MAX);
        let user = country as u64 * ACCOUNTS_PER_COUNTRY_MAX as u64
            + (random.unit().powi(2) * accounts) as u64;
        let mut own = Random::of(user, 0x61c8, 0);
        let plans = PLANS.map(|(plan, share, price)| ((plan, price), share));
        let (plan, price) = own.weighted(&plans).unwrap_or(("free", 0.0));
        Self { user, plan, price, device: own.weighted(&DEVICES).unwrap_or("desktop") }
    }
}

struct Walk<'a, F: FnMut(SampleEvent)> {
    random: Random,
    template: SampleEvent,
    end_ms: i64,
    referrer: Option<&'static str>,
    error_rate: f64,
    mails_lost_from_ms: i64,
    out: &'a mut F,
}

impl<'a, F: FnMut(SampleEvent)> Walk<'a, F> {
    fn new(
        (session, source, device): (u128, &'static str, &'static str),
        opening: Opening,
        mut random: Random,
        out: &'a mut F,
    ) -> Self {
        let template = SampleEvent {
            timestamp_ms: opening.start_ms,
            session,
            step: 0,
            name: "session_start",
            user: None,
            source,
            device,
            country: COUNTRIES[opening.country].0,
            value: None,
            properties: Properties::default(),
        };
        Self {
            template,
            end_ms: opening.start_ms + SESSION_MS_MAX,
            referrer: if source == "web" { random.weighted(&REFERRERS) } else { None },
            error_rate: opening.error_rate,
            mails_lost_from_ms: opening.mails_lost_from_ms,
            random,
            out,
        }
    }

    fn emit(&mut self, name: &'static str, value: Option<f64>, properties: Properties) {
        if self.is_over() {
            return;
        }
        (self.out)(SampleEvent { name, value, properties, ..self.template.clone() });
        self.template.step += 1;
        if name != "error_occurred" && self.random.chance(self.error_rate) {
            let usual = self.random.weighted(&ERRORS);
            // During an outage, all errors have the same cause.
            let kind = if self.error_rate > USUAL_ERRORS_MAX { Some(OUTAGE) } else { usual };
            self.pause(0.4);
            self.emit(
                "error_occurred",
                None,
                Properties { kind, page: properties.page, ..Properties::default() },
            );
        }
    }

    fn pause(&mut self, mean_s: f64) {
        let seconds = self.random.exponential(mean_s).clamp(0.05, 12.0 * mean_s);
        self.template.timestamp_ms += (seconds * 1_000.0) as i64;
    }

    fn is_over(&self) -> bool {
        self.template.timestamp_ms >= self.end_ms || self.template.step >= STEPS_MAX
    }

    fn page(&mut self, page: &'static str) {
        let slow = if self.template.device == "mobile" { 1.6 } else { 1.0 };
        let load_ms = (180.0 * slow * (0.55 * self.random.normal()).exp()) as u32;
        let properties = Properties {
            page: Some(page),
            referrer: self.referrer,
            load_ms: Some(load_ms),
            ..Properties::default()
        };
        self.emit("page_view", None, properties);
    }

    fn start(&mut self) -> i64 {
        self.emit(
            "session_start",
            None,
            Properties { referrer: self.referrer, ..Properties::default() },
        );
        self.pause(0.6);
        self.template.timestamp_ms
    }

    /// A browser that is closed sends no end-of-session event, so only some sessions have one.
    fn end(&mut self, started_ms: i64, chance: f64) {
        if self.random.chance(chance) {
            self.pause(5.0);
            let duration_s = ((self.template.timestamp_ms - started_ms) / 1_000) as u32;
            self.emit(
                "session_end",
                None,
                Properties { duration_s: Some(duration_s), ..Properties::default() },
            );
        }
    }

    fn visitor(&mut self) {
        let started_ms = self.start();
        let mut page = self.random.weighted(&PUBLIC_PAGES).unwrap_or("/");
        loop {
            self.page(page);
            self.click(page, 0.16);
            if self.random.chance(0.05) {
                self.pause(8.0);
                self.search(page);
            }
            self.pause(24.0);
            let intent = if page == "/pricing" { 0.20 } else { 0.06 };
            if self.random.chance(intent) {
                self.sign_up();
                break;
            }
            if self.is_over() || self.random.chance(0.34) {
                break;
            }
            page = self.random.weighted(&PUBLIC_PAGES).unwrap_or("/");
        }
        self.end(started_ms, 0.5);
    }

    fn sign_up(&mut self) {
        // The account exists from the first form on, so that the whole funnel belongs to one user.
        let account = NEW_ACCOUNTS_FROM + self.random.below(10_000_000);
        self.template.user = Some(account);
        // Derived from the account alone, so that this draw does not change the rest of the
        // session.
        let mail_domain = Random::of(account, 0x3a11, 0).weighted(&MAIL_DOMAINS);
        self.page("/signup");
        self.pause(4.0);
        let referrer = self.referrer;
        self.emit(
            "signup_started",
            None,
            Properties { page: Some("/signup"), referrer, mail_domain, ..Properties::default() },
        );
        if !self.random.chance(CONVERSION) {
            return;
        }
        self.pause(15.0);
        // On this page, people are asked to open the verification mail.
        self.page("/signup/verify");
        self.pause(40.0);
        if mail_domain == Some(MAILS_LOST_AT)
            && self.template.timestamp_ms >= self.mails_lost_from_ms
        {
            return;
        }
        let plans = PLANS.map(|(plan, share, price)| ((plan, price), share));
        let (plan, price) = self.random.weighted(&plans).unwrap_or(("free", 0.0));
        self.emit(
            "signup_completed",
            None,
            Properties { plan: Some(plan), referrer, mail_domain, ..Properties::default() },
        );
        self.pause(3.0);
        self.page("/app/dashboard");
        if price > 0.0 {
            self.pause(60.0);
            self.purchase(plan, price);
        }
        for _ in 0..self.random.below(4) {
            self.pause(15.0);
            self.feature("/app/dashboard");
        }
    }

    fn member(&mut self, account: &Account) {
        let started_ms = self.start();
        if self.random.chance(0.4) {
            self.emit(
                "login",
                None,
                Properties { plan: Some(account.plan), ..Properties::default() },
            );
            self.pause(1.5);
        }
        let mut page = "/app/dashboard";
        loop {
            self.page(page);
            while self.random.chance(0.48) {
                self.pause(14.0);
                self.feature(page);
            }
            self.click(page, 0.08);
            if self.random.chance(0.12) {
                self.pause(7.0);
                self.search(page);
            }
            if self.random.chance(0.02) {
                self.pause(20.0);
                self.emit(
                    "invite_sent",
                    None,
                    Properties { page: Some(page), ..Properties::default() },
                );
            }
            if page == "/app/billing" && account.price > 0.0 && self.random.chance(0.55) {
                self.pause(40.0);
                self.purchase(account.plan, account.price);
            }
            self.pause(20.0);
            if self.is_over() || self.random.chance(0.27) {
                break;
            }
            page = self.random.weighted(&APP_PAGES).unwrap_or("/app/dashboard");
        }
        self.end(started_ms, 0.6);
    }

    fn script(&mut self, account: &Account) {
        self.start();
        for _ in 0..2 + self.random.below(8) {
            let kilobytes = (40.0 * (0.9 * self.random.normal()).exp() * 10.0).round() / 10.0;
            self.emit(
                "api_call",
                Some(kilobytes),
                Properties { plan: Some(account.plan), ..Properties::default() },
            );
            self.pause(30.0);
        }
    }

    fn click(&mut self, page: &'static str, chance: f64) {
        if self.random.chance(chance) {
            self.pause(6.0);
            let button = self.random.weighted(&BUTTONS);
            self.emit(
                "button_click",
                None,
                Properties { page: Some(page), button, ..Properties::default() },
            );
        }
    }

    fn feature(&mut self, page: &'static str) {
        let feature = self.random.weighted(&FEATURES);
        let seconds = (8.0 * (0.8 * self.random.normal()).exp() * 10.0).round() / 10.0;
        self.emit(
            "feature_used",
            Some(seconds),
            Properties { page: Some(page), feature, ..Properties::default() },
        );
    }

    fn search(&mut self, page: &'static str) {
        let query = self.random.weighted(&SEARCHES);
        self.emit("search", None, Properties { page: Some(page), query, ..Properties::default() });
    }

    fn purchase(&mut self, plan: &'static str, price: f64) {
        // A yearly subscription costs as much as ten months.
        let value = if self.random.chance(0.25) { price * 10.0 } else { price };
        self.emit(
            "purchase",
            Some(value),
            Properties { plan: Some(plan), page: Some("/app/billing"), ..Properties::default() },
        );
    }
}
